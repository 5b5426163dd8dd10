"""A script for runs with a hub: hub_job.py GATES STEPS.

All ranks have the same target in a step, so the weights do not depend on who took part. But a lost
or repeated step, or lost momentum, changes them. Before step N, a site writes GATES/at-N-SITE and
waits for as long as GATES/hold-N exists. GATES/hold-save holds the last checkpoint in that way.
"""
import os
import sys
import time
from pathlib import Path

import torch

import viaduct

gates, steps = Path(sys.argv[1]), int(sys.argv[2])
model = torch.nn.ParameterDict({"w": torch.nn.Parameter(torch.zeros(200_000))})     # some pieces
velocity = torch.zeros(200_000)     # an optimizer would cost seconds of imports
run = viaduct.join(model, state={"velocity": velocity})
loader = run.loader(torch.arange(1000), batch_size=2)
batches = iter(loader)


def hold(place):
    while (gates / f"hold-{place}").exists():
        (gates / f"at-{place}-{run.site}").write_text(str(os.getpid()))
        time.sleep(0.05)


for step in run.steps(steps):
    hold(step)
    next(batches)
    loss = (model["w"] - step).square().sum() / 2
    loss.backward()
    run.average(loss=loss)
    with torch.no_grad():
        model["w"] -= 0.125 * velocity.mul_(0.5).add_(model["w"].grad)
    model.zero_grad()
if (gates / "hold-save").exists():
    sys.addaudithook(lambda event, args: event == "os.mkdir" and "/ckpt" in str(args[0])
                     and hold("save"))
run.leave()
os._exit(0)     # to unload PyTorch costs a CPU second
