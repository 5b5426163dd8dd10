"""Finds, publishes and downloads the checkpoint folders of a run."""
