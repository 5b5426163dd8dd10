"""A script whose weights and state hold known bytes: marked_job.py GATES STEPS. As hub_job.py."""
import os
import sys
import time
from pathlib import Path

import torch

import viaduct


def marked(text, count):
    return torch.frombuffer(bytearray(text.upper().encode() * count), dtype=torch.float32)


gates, steps = Path(sys.argv[1]), int(sys.argv[2])
model = torch.nn.ParameterDict({"w": torch.nn.Parameter(marked("<weight>", 100_000)),
                                "fixed": torch.nn.Parameter(marked("<frozen>", 150_000), False)})
model.register_buffer("kept", marked("<buffer>", 4))
state = {"velocity": marked("<moment>", 100_000), "notes": {"text": "<string>".upper()}}
run = viaduct.join(model, state=state)
batches = iter(run.loader(torch.arange(1000), batch_size=2))
for step in run.steps(steps):
    while (gates / f"hold-{step}").exists():
        (gates / f"at-{step}-{run.site}").write_text(str(os.getpid()))
        time.sleep(0.05)
    next(batches)
    loss = (model["w"][8:] - step).square().sum() / 2
    loss.backward()
    run.average(loss=loss)
    with torch.no_grad():
        model["w"][8:] -= 0.125 * state["velocity"][8:].mul_(0.5).add_(model["w"].grad[8:])
    model.zero_grad()
run.leave()
os._exit(0)
