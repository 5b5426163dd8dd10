"""Adds up tensors, and divides a large call among the members of a site. See README.md."""
