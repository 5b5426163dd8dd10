"""Checks a round of local steps, and merges what the outer step leaves out."""
