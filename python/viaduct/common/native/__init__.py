"""Calls into libviaduct.so.

The package and the library must be of the same version.
"""
