"""Keeps a program at the files of its run's version.

No module here imports torch.
"""
