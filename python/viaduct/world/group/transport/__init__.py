"""Carries the bytes of calls and stores, inside a site and between sites. See README.md."""
