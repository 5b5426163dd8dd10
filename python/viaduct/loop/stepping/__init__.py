"""Drives the steps of one rank: batches, boundaries, and the way back after a restart."""
