"""Makes the same copy of a finished save at all sites.

It runs in each site's first parent. Begin in copier.py. A site publishes and reports a copy only
when it has all its files.
"""
