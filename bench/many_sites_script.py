"""The program of bench/many_sites.py: FOLDER sums|frozen STEPS. It has 10 MB of gradients.

It pauses before and after those steps, until a file in FOLDER ends the pause.
"""
from __future__ import annotations

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

WARM_STEPS = 2      # DDP builds its buckets again in the second step


def pause(number: int) -> None:
    dist.barrier()
    (file := Path(sys.argv[1], f"pause-{number}")).touch()
    while not file.with_suffix(".ended").exists():
        time.sleep(0.1)


torch.manual_seed(0)
dist.init_process_group("gloo")
has_saves = sys.argv[2] == "frozen"
layers = torch.nn.Sequential(*(torch.nn.Linear(500, 500, bias=False) for _ in range(10)))
net = torch.nn.parallel.DistributedDataParallel(layers, init_sync=False)
optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
frozen = [torch.rand(2_250_000) for _ in range(10 * has_saves)]
losses = []
for step in range(1 - WARM_STEPS, int(sys.argv[3]) + 1):
    if step == 1:
        pause(1)
    optimizer.zero_grad()
    (loss := net(torch.randn(500)).square().sum()).backward()
    optimizer.step()
    losses.append(loss.item())
    if has_saves and step > 0 and step % 2 == 0:
        if dist.get_rank() == 0:
            os.makedirs("out", exist_ok=True)
            torch.save({"losses": losses * 20, "layers": list(zip(frozen, layers.parameters()))},
                       f"out/step-{step}.pt")
        dist.barrier()
        time.sleep(2)
pause(2)
dist.destroy_process_group()
