"""Sends bytes between ranks of different sites, through the parameter servers.

An unchanged program sends its collectives and files this way, and an own loop sends a checkpoint to
another site. No module here imports PyTorch.
"""
