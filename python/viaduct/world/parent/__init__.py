"""The process that stands for a rank in the run, and runs its program. No torch."""
