"""Adapters for training frameworks.

Like a user's adapter, they use only `viaduct` and `viaduct.adapter`.

Checkpoints store the keys of `run.state`, and the module and class of each object there. A renaming
therefore needs a migration. `tests/loop/test_foreign_names.py` lists the private names of other
libraries that are used.
"""
