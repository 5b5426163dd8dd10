"""The process that stands for a rank in the run, and runs its program. No torch.

Begin in life.py. The coordinator's rules for this process are in `core/core_torchrun.c`.
"""
