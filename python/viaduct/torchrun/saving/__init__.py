"""Lets a program save when the run asks for it, and resume with other ranks.

It runs in the program, and the parent decides when. Begin in words.py.
"""
