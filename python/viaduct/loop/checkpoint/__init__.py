"""Seals and checkpoints, and the state from which a site goes on.

This package does not know the loop: it gets a `Label` and a `Snapshot`, and returns a `Source` to
restore from. The keys in `records` are a stored format. Begin in manager.py and restart_policy.py.
"""
