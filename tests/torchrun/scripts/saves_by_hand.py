"""saves_by_hand.py [--resume]: has no process group and no optimizer, and dies once."""
import os
import signal
import sys
from pathlib import Path

import torch

resumes, saved = "--resume" in sys.argv, Path("out/weight.pt")
first, weight = torch.load(saved) if resumes else (0, torch.zeros(1, requires_grad=True))
for step in range(first + 1, 11):
    weight.sum().backward()
    weight.data -= weight.grad
    weight.grad = None
    if step == 5:
        saved.parent.mkdir()
        torch.save((step, weight), saved)
    if step == 7 and not resumes:
        os.kill(os.getpid(), signal.SIGKILL)
print(f"from {first} to {weight.item()}", flush=True)
os._exit(0)  # to unload PyTorch costs a CPU second
