"""Decides which files make a save, and when that save is finished.

These modules get listings and notes from their callers, and read no file's content. Begin in
cuts.py.
"""
