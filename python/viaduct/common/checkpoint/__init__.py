"""Finds, publishes and downloads the checkpoint folders of a run.

The checkpoints of an own loop and the copies of an unchanged program's folder have the same labels
and folders. The keys of a label are a stored format. No module here imports PyTorch.
"""
