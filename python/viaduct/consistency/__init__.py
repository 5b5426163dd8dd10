"""What all ranks and all starts of a run must have alike.

Own loops and unchanged programs both use this. `coordinator/facts.c` compares the results.
"""
