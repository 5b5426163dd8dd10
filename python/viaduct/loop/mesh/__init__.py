"""Connects the ranks of one site, and makes the sums over them."""
