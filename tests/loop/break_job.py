"""Leaves its loop with a batch that it has not trained: break_job.py LOOP STEPS [SITE].

LOOP is `epochs`, `steps`, or `gradients`, which has made that batch's backward pass.
`further` also takes a batch in each further epoch, and so does `sources`.
`loops` takes one in each of two further loops. Site b is killed in the last.
SITE computes NaN in step 4.
"""
import os
import signal
import sys
from pathlib import Path

import torch

import viaduct

loop, steps = sys.argv[1], int(sys.argv[2])
model = torch.nn.Linear(1, 1)
run = viaduct.join(model)
if loop == "sources":
    loader = run.sources({name: lambda: torch.ones(40, 1) for name in "xy"}, batch_size=2,
                         epoch_batches=20)
else:
    loader = run.loader(torch.ones(400, 1), batch_size=2)


def trains(batch):
    if run.step < steps or loop == "gradients":
        model(batch).sum().backward()
    if run.step == steps:
        return False
    spoils = run.step == 3 and run.site in sys.argv[3:]
    run.average(loss=1.0)
    with torch.no_grad():
        model.bias -= model.bias.grad
        if spoils:
            model.bias *= torch.nan
    model.zero_grad()
    return True


if loop not in ("steps", "loops"):
    for _ in run.epochs(steps if loop in ("further", "sources") else steps // 2):
        for batch in loader:
            if not trains(batch):
                break
else:
    batches = iter(loader)
    killed = Path(os.environ["VIADUCT_RUN"], "killed")
    for number in range(3 if loop == "loops" else 1):
        for _ in run.steps(2 * steps):
            if (number, run.site) == (2, "b") and not killed.exists():
                killed.touch()
                os.kill(os.getpid(), signal.SIGKILL)
            if not trains(next(batches)):
                break
run.leave()
os._exit(0)     # to unload PyTorch costs a CPU second
