"""Finds scripts that the earlier interface would train wrongly."""
