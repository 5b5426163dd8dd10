"""Gives all ranks the same first weights and the same buffers."""
