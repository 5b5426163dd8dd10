"""Decides which files make a save, and when that save is finished. See README.md."""
