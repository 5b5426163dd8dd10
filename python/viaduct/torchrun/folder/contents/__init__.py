"""Hashes the contents of files, keeps them, and moves them between sites.

It runs in each site's first parent, and supply.py joins its parts.

- Work is done only for a content that somebody needs: a reader first, then a copy, then the folder.
- A piece gets its name in the pool only after it was hashed and synced.
"""
