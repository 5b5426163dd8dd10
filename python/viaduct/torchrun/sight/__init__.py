"""Shows the user what an unchanged program logs, and which rank the others wait for.

Nothing here reads a tensor, makes a step wait, or raises into the program. The counts of NCCL's
groups have not run on a GPU.
"""
