"""How the program of a `parallel: torchrun` run is started.

The program finds what `torchrun` would give it. Only the spare process imports torch before it
does. Begin in command.py for the parent, and in start.py for the program.
"""
