"""A DDP program for test_containers.py. Files in GATES hold it after a step, as in living.py.

All ranks read each save of rank 0. A second SIGTERM ends it without a save, as in many trainers.
"""
import os
import platform
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

STEPS, GATES, SAVE = 20, Path("gates"), Path("out/last.pt")
START = os.environ["TORCHELASTIC_RESTART_COUNT"]
asked = []

dist.init_process_group("gloo")
rank = dist.get_rank()
layer = torch.nn.Linear(300_000, 1, bias=False)
torch.nn.init.zeros_(layer.weight)
first = 0
if "--resume" in sys.argv:
    first, layer.weight.data = torch.load(SAVE)
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
signal.signal(signal.SIGTERM, lambda *_: os._exit(9) if asked else asked.append(1))
print(f"start {START} after step {first}: Python {platform.python_version()}, glibc "
      f"{platform.libc_ver()[1]}, user {os.getuid()}")

for step in range(first + 1, STEPS + 1):
    optimizer.zero_grad()
    model(torch.full((1, 300_000), -float(step * (rank + 1)))).sum().backward()
    optimizer.step()
    if (GATES / f"hold-{step}").exists():
        print(f"start {START} holds at step {step}")
    while (GATES / f"hold-{step}").exists() and not asked:
        time.sleep(0.05)
    dist.all_reduce(ends := torch.tensor([len(asked)]))
    if ends or step % 5 == 0:
        if rank == 0:
            SAVE.parent.mkdir(exist_ok=True)
            torch.save((step, layer.weight.data), SAVE)
        dist.barrier()
        saved_step, weight = torch.load(SAVE)
        assert saved_step == step and torch.equal(weight, layer.weight)
    if ends:
        break
print("weights", layer.weight.unique().tolist())
dist.destroy_process_group()
