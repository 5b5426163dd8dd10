"""A script of the earlier interface, whose weight moves towards the mean of 0, 1, ..., 5."""
import os
import sys
from pathlib import Path

import torch

import viaduct

model = torch.nn.ParameterDict({"w": torch.nn.Parameter(torch.zeros(1))})
optimizer = torch.optim.SGD(model.parameters(), lr=0.125)
run = viaduct.join(model, optimizer, samples=6)
loader = run.loader(torch.arange(6.0), batch_size=2)
for _ in run.epochs():
    for x in loader:
        ((model["w"] - x).square().mean() / 2).backward()
        optimizer.step()
        optimizer.zero_grad()
run.leave()
Path(sys.argv[1], "w-{VIADUCT_SITE}-{VIADUCT_RANK}".format(**os.environ)).write_text(
    str(model["w"].item()))
