"""Codecs, local steps and the measure of what crosses the link. See README.md."""
