"""Finds mistakes of a script with its own loop.

`Run` makes these objects. Lower layers get only callbacks to them.
"""
