"""Drives the steps of one rank: batches, boundaries, and the way back after a restart.

Only `Run`, its subclasses and `adapter.Hooks` should use the whole set of parts. The keys in
`snapshots` are a stored format. To change what happens between two steps, begin with a row in
`tests/loop/test_boundary.py`.
"""
