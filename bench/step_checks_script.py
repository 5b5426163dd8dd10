"""The program of step_checks.py: step_checks_script.py FOLDER WIDTH BATCH STEPS."""
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

folder, (width, batch, steps) = Path(sys.argv[1]), map(int, sys.argv[2:])
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(8)))
optimizer, rows = torch.optim.AdamW(model.parameters()), torch.rand(batch, width)
with open(folder / "turns") as turns, open(folder / "times", "w", buffering=1) as times:
    while turns.readline():
        began_s = time.perf_counter()
        for _ in range(steps):
            (model(rows) - rows).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        print((time.perf_counter() - began_s) / steps, file=times)
dist.destroy_process_group()
