"""A script for test_own_launchers.py: launched.py GATES STEPS.

Each rank draws its targets from a generator of its own, so a lost seal changes the result. Before
step N it writes GATES/at-N-RANK and waits, for as long as GATES/hold-N exists.
"""
import json
import os
import random
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import viaduct

gates, steps = Path(sys.argv[1]), int(sys.argv[2])


def tell(name, **facts):
    part = gates / f".{name}"
    part.write_text(json.dumps({"pid": os.getpid(), "env": dict(os.environ), **facts}))
    part.rename(gates / name)


dist.init_process_group("gloo")
ranks = torch.ones(1)
dist.all_reduce(ranks)
model = torch.nn.ParameterDict({"w": torch.nn.Parameter(torch.zeros(1))})
counts = {"steps": 0}
run = viaduct.join(model, state={"counts": counts})
random.seed(run.rank)
for step in run.steps(steps):
    while (gates / f"hold-{step}").exists():
        tell(f"at-{step}-{run.rank}", site_ranks=int(ranks))
        time.sleep(0.05)
    loss = (model["w"] - random.random()).square().sum() / 2
    loss.backward()
    run.average(loss=loss)
    with torch.no_grad():
        model["w"] -= 0.125 * model["w"].grad
    model.zero_grad()
    counts["steps"] += 1
run.leave()
tell(f"end-{run.rank}", w=model["w"].item(), steps=counts["steps"])
os._exit(0)  # to unload PyTorch costs a CPU second
