"""FOLDER: two GPU sites check each bit of their mean gradients, which cross in many batches.

In some steps, site a copies its last batch only when b has a part of the sum on its GPU. So the
run ends only if copying, sending, adding, fetching and copying back overlap.
"""
import os
import signal
import sys
import time
from pathlib import Path

import torch

import simgpu
import viaduct
from viaduct.loop.mesh import batching
from viaduct.loop.sync.exchange.device_boxes import DeviceBoxes

HELD, KILLED, MORE_NAMES, STEPS = 1, 2, 4, 6
folder, site, device = Path(sys.argv[1]), os.environ["VIADUCT_SITE"], simgpu.start()
batching.BATCH_ELEMENTS = 1 << 19
shapes = [(7,), (2100, 1024), (33, 5), (1024, 2100)]     # enough for early sums
model = torch.nn.ParameterList(torch.zeros(shape) for shape in shapes).to(device)
run = viaduct.join(model)
is_first_life, step, batches = not (folder / "killed").exists(), None, 0
to_host, to_device = DeviceBoxes.to_host, DeviceBoxes.to_device


def held_to_host(*arguments, **keywords):
    global batches
    batches += 1
    if batches == 5 and step in (HELD, KILLED) and is_first_life:
        while not (folder / f"on-gpu-{step}").exists():
            time.sleep(0.02)
        if step == KILLED:
            (folder / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
    return to_host(*arguments, **keywords)


def told_to_device(*arguments, **keywords):
    to_device(*arguments, **keywords)
    if step == KILLED:
        torch.sim.synchronize()
    (folder / f"on-gpu-{step}").touch()


def gradient(index, rank):
    """Whole numbers, whose sums are exact."""
    if index == 0 and step == MORE_NAMES and rank < 2:
        return None
    return torch.arange(model[index].numel()).view(shapes[index]).float() + 10 * step + rank


if run.rank == 0:
    DeviceBoxes.to_host = held_to_host
elif site == "b":
    DeviceBoxes.to_device = told_to_device
for step in run.steps(STEPS):
    # What b has on its GPU of the killed round is wrong, and the link replaces it under a copy.
    batches, is_void = 0, step == KILLED and site == "a" and is_first_life
    simgpu.switch(races=step != KILLED)
    for index, p in enumerate(model):
        given = gradient(index, run.rank)
        p.grad = None if given is None else (given + is_void).to(device)
    run.average(count=step + 1)
    for index, p in enumerate(model):
        total = sum(each for rank in range(3) if (each := gradient(index, rank)) is not None)
        if not torch.equal(p.grad.cpu(), total * (1 / (3 * step + 3))):
            (folder / f"wrong-{step}-{run.rank}-{index}").touch()
run.leave()
