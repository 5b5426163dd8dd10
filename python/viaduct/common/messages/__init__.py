"""Sends bytes between ranks of different sites, through the parameter servers."""
