"""Calls into libviaduct.so."""
