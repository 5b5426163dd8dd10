"""Prepares the folders of all sites before the program starts."""
