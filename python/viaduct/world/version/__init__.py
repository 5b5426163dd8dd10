"""Keeps a program at the files of its run's version."""
