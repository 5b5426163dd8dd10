"""FOLDER DEVICE: site a trains on that device, and is killed once if it is a GPU. Others use CPUs.

The gradients are elementwise, so only Viaduct could make the weights depend on the device.
"""
import os
import signal
import sys
from pathlib import Path

import torch

import viaduct

folder, site = Path(sys.argv[1]), os.environ["VIADUCT_SITE"]
device, on_gpu = "cpu", site == "a" and sys.argv[2] == "gpu"
if on_gpu:
    import simgpu
    from viaduct.loop.mesh import batching
    batching.BATCH_ELEMENTS = 1 << 10       # several for each rank
    device = simgpu.start()
torch.manual_seed(ord(site))        # so the first weights cross too, without the codec
model = torch.nn.ParameterList(torch.randn(shape) for shape in [(), (3,), (41, 101), (16, 128)])
model.to(device)
run = viaduct.join(model)
for step in run.steps(12):
    draws = torch.Generator().manual_seed(100 * step + run.rank)
    for p in model:
        p.grad = p.detach() - torch.randn(p.shape, generator=draws).to(device)
    run.average()
    if step == 5:
        run.mean(1.0)               # moves the sum before it to the journal
        if on_gpu and run.rank == 0 and not (folder / "killed").exists():
            (folder / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
    for p in model:
        p.detach().sub_(p.grad * 0.125)
run.leave()
torch.save(torch.cat([p.detach().cpu().flatten() for p in model]), folder / f"rank-{run.rank}.pt")
