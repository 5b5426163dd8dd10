#!/usr/bin/env python3
"""A script that changes .grad behind PyTorch's back, late in the run and in the last lane only.

With FAKE_CUDA_TRAFFIC, the first step's last backward pass waits before its last layer until 80 %
of the gradient is in pinned memory."""
import os
import time
from pathlib import Path

import torch

import viaduct
from pytorch_device import DEVICE

LAYERS, WIDTH = 12, 256
TRAFFIC = os.environ.get("FAKE_CUDA_TRAFFIC")


def discount_fetches():
    """On the fake, the weights of all ranks cross to the host too. They are no staging."""
    fetch = viaduct.library.Rank.fetch

    def discounted(rank, first, count, flat, stream):
        with open(TRAFFIC, "a") as log:
            log.write(f"fetch\nto-host {-flat.nbytes}\n")
        fetch(rank, first, count, flat, stream)

    viaduct.library.Rank.fetch = discounted


def bytes_to_host():
    """The tests of the GPUs end before any rank's first fetch."""
    lines = Path(TRAFFIC).read_text().partition("fetch\n")[2].split("\n")[:-1]
    return sum(int(line.split()[1]) for line in lines if line.startswith("to-host"))


def await_staging(_gradient):
    until = time.monotonic() + 60
    while (share := bytes_to_host() / (4 * LAYERS * WIDTH**2)) < 0.8:
        assert time.monotonic() < until, f"only {share:.0%} are staged"
        time.sleep(0.01)
    print(f"staged inside the backward pass: {share:.0%}", flush=True)


def main():
    if TRAFFIC:
        discount_fetches()
    torch.set_num_threads(1)
    torch.manual_seed(3)
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
    optimizer, data = torch.optim.AdamW(model.to(DEVICE).parameters()), torch.randn(256, WIDTH)
    run = viaduct.join(model, optimizer, samples=len(data))
    for x in run.loader(data, batch_size=4):
        part = run._steps._part
        step = run.step if part.lane == 3 and part.last else -1
        hidden = model[0](x.to(DEVICE))
        if step == 0 and TRAFFIC:
            hidden.register_hook(await_staging)
        model[1:](hidden).square().sum().backward()
        if step == 1:
            model[2].weight.grad.data[7, 7] += 1
            model[9].weight.grad = None
        if step >= 2:
            for param in model.parameters():
                param.grad.data.mul_(3)
        optimizer.step()
    run.leave()


main()
