"""Keeps the folders of the sites equal while the program runs. See ../README.md."""
