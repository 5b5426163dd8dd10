"""Hashes the contents of files, keeps them, and moves them between sites. See ../README.md."""
