"""Carries the bytes of calls and stores, inside a site and between sites.

Begin in between.py. No member sees a call end before its site has followed the tokens of the
others.
"""
