"""Finds mistakes of a script with its own loop."""
