"""Codecs, local steps and the measure of what crosses the link.

attach.py is the entry. Without a codec or local steps, only the meter is installed.
"""
