"""Reads the tensors in what PyTorch has saved, without PyTorch and without running any code.

No module here imports `pickle`, and no name in a save is ever imported or called. A damaged save
raises `ValueError`.
"""
