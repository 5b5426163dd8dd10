"""What all ranks and all starts of a run must have alike."""
