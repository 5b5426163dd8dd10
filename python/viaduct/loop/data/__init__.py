"""Which rank reads which samples.

Each sample goes to one rank, also when sites come and go. Each kind of data has a pure core that
decides who reads what, and a module that reads. Begin in loader.py.
"""
