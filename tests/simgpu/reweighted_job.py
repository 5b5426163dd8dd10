"""FOLDER: site b changes its accumulation twice, so that two sums are made again with new weights.

Site a has a GPU. Its early notes show the first change, but not the second.
"""
import os
import sys
from pathlib import Path

import torch

import viaduct
from viaduct.loop.mesh import batching
from viaduct.loop.sync.exchange.group import Result

BATCHES_OF_B, BLIND_FROM = [1, 1, 1, 3, 3, 3, 3, 1, 1], 5
folder, site, device = Path(sys.argv[1]), os.environ["VIADUCT_SITE"], "cpu"
if site == "a":
    import simgpu
    batching.BATCH_ELEMENTS, device = 1 << 10, simgpu.start()
model = torch.nn.ParameterList(torch.zeros(1000) for _ in range(3)).to(device)
run = viaduct.join(model)
loader, batches = run.loader(torch.arange(1000), batch_size=2), None
for step in run.steps(len(BATCHES_OF_B)):
    batches = batches or iter(loader)
    for _ in range(BATCHES_OF_B[step] if site == "b" else 1):
        next(batches)
    if step >= BLIND_FROM:
        Result.weighting = "always the same"
    for p in model:
        p.grad = torch.full_like(p, 8.0 if site == "a" else 16.0)
    run.average()
    with (folder / site).open("a") as file:
        print(os.getpid(), step, *{x for p in model for x in p.grad.tolist()}, file=file)
run.leave()
