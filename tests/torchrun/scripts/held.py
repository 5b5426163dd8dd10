"""A torchrun program with the gates and the result of loop/launched.py: GATES STEPS [resume]."""
import json
import os
import random
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

gates, steps, saved = Path(sys.argv[1]), int(sys.argv[2]), Path("out/last.pt")


def tell(name, **facts):
    part = gates / f".{name}"
    part.write_text(json.dumps({"pid": os.getpid(), "env": dict(os.environ), **facts}))
    part.rename(gates / name)


dist.init_process_group("gloo")
rank, ranks = dist.get_rank(), torch.ones(1)
dist.all_reduce(ranks)
weight, done = torch.load(saved) if "resume" in sys.argv else (torch.zeros(1), 0)
optimizer = torch.optim.SGD([weight], lr=0.125)
random.seed(rank)
targets = [random.random() for _ in range(steps)]
for step in range(done + 1, steps + 1):
    while (gates / f"hold-{step}").exists():
        tell(f"at-{step}-{rank}", site_ranks=int(ranks), resumed_at=done)
        time.sleep(0.05)
    weight.grad = (weight - targets[step - 1]) / ranks
    dist.all_reduce(weight.grad)
    optimizer.step()
    if step == 1 and rank == 0:
        saved.parent.mkdir(exist_ok=True)
        torch.save((weight, step), saved)
tell(f"end-{rank}", w=weight.item(), steps=steps)
dist.destroy_process_group()
os._exit(0)  # to unload PyTorch costs a CPU second
