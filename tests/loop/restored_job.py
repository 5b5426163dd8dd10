"""As hub_job.py, but the weights depend on each site's random numbers and its own momentum."""
import os
import sys
import time
from pathlib import Path

import torch

import viaduct

gates, steps = Path(sys.argv[1]), int(sys.argv[2])
model = torch.nn.ParameterDict({"w": torch.nn.Parameter(torch.zeros(100))})
torch.manual_seed(sum(os.environ.get("VIADUCT_SITE", "").encode()))
velocity = torch.zeros(100)
run = viaduct.join(model, state={"velocity": velocity})
for step in run.steps(steps):
    while (gates / f"hold-{step}").exists():
        (gates / f"at-{step}-{run.site}").write_text(str(os.getpid()))
        time.sleep(0.05)
    with (gates / "trained").open("a") as trained:
        print(step, file=trained)
    loss = (model["w"] - torch.randn(100)).square().sum() / 2
    loss.backward()
    run.average(loss=loss)
    with torch.no_grad():
        model["w"] -= 0.125 * velocity.mul_(0.5).add_(model["w"].grad)
    model.zero_grad()
run.leave()
os._exit(0)     # to unload PyTorch costs a CPU second
