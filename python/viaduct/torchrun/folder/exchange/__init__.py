"""Passes what one process knows of the folder to others, in files and messages."""
