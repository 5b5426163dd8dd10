"""Runs the open calls of a group beside the program, in the right order. See README.md."""
