"""The ranks of one site, and the sums over them."""
