"""Captures and restores a rank's training state.

A checkpoint stores the class name of each object in the state. For dataclasses, named tuples and
enumerations, the module counts too. So renaming such a class of Viaduct needs a migration. Begin in
capture.py and restore.py.
"""
