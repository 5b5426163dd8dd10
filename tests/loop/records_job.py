"""A script that keeps its own log: records_job.py GATES. It holds as hub_job.py does.

It reads three epochs of four batches, and skips the very last batch. GATES/target changes its loss.
GATES/means lists the steps after which it calls run.mean().
"""
import os
import sys
import time
from pathlib import Path

import torch

import viaduct

gates = Path(sys.argv[1])
target = float((gates / "target").read_text()) if (gates / "target").exists() else 1.0
means = (gates / "means").read_text().split() if (gates / "means").exists() else []
model = torch.nn.ParameterDict({"w": torch.nn.Parameter(torch.zeros(()))})
model.register_buffer("scale", torch.tensor([3.0]))
run = viaduct.join(model)
loader = run.loader(torch.arange(8 * viaduct.world_size()), batch_size=2)
for epoch in run.epochs(3):
    for index, _ in loader.enumerate():
        while (gates / f"hold-{run.step}").exists():
            (gates / f"at-{run.step}-{run.site}").write_text(str(os.getpid()))
            time.sleep(0.05)
        if str(run.step) in means:
            run.mean(0.0)
        if (epoch, index) == (2, 3):
            continue
        loss = (model["w"] - target).square()
        loss.backward()
        with (gates / f"losses-{run.site}").open("a") as log:
            print(run.step + 1, loss.item(), file=log)
        run.log(target=target)
        run.average(loss=loss)
        with torch.no_grad():
            model["w"] -= 0.0625 * model["w"].grad
        model.zero_grad()
run.leave()
os._exit(0)     # to unload PyTorch costs a CPU second
