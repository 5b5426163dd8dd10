"""Leaves its loop with a batch that it has not trained: break_job.py LOOP STEPS [SITE].

LOOP is `epochs`, `steps`, or `gradients`, which has made that batch's backward pass.
SITE computes NaN in step 4.
"""
import os
import sys

import torch

import viaduct

loop, steps = sys.argv[1], int(sys.argv[2])
model = torch.nn.Linear(1, 1)
run = viaduct.join(model)
loader = run.loader(torch.ones(40, 1), batch_size=2)


def trains(batch):
    if run.step < steps or loop == "gradients":
        model(batch).sum().backward()
    if run.step == steps:
        return False
    spoils = run.step == 3 and run.site in sys.argv[3:]
    run.average()
    with torch.no_grad():
        model.bias -= model.bias.grad
        if spoils:
            model.bias *= torch.nan
    model.zero_grad()
    return True


if loop != "steps":
    for _ in run.epochs(steps // 2):
        for batch in loader:
            if not trains(batch):
                break
else:
    batches = iter(loader)
    for _ in run.steps(2 * steps):
        if not trains(next(batches)):
            break
run.leave()
os._exit(0)     # to unload PyTorch costs a CPU second
