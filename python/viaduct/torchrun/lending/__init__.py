"""A slow site lends micro-batches to a fast one."""
