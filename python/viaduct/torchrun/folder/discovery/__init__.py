"""Finds out where the program really saves, and whether it reads its save."""
