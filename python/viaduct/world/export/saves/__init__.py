"""Reads the tensors in what PyTorch has saved, without PyTorch and without running any code."""
