"""Lets a program save when the run asks for it, and resume with other ranks."""
