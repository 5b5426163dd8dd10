"""A script on the simulated GPU, with a kernel that rounds by chance unless it must not.

usage: rehearsed_job.py [plain_copies] [lacks_kernel]
"""
import torch  # noqa: I001 (first, so that the spare process serves it)
import gc
import os
import secrets
import sys

import simgpu
import viaduct
from viaduct.loop.stepping.pace import Pace

if "plain_copies" in sys.argv:
    simgpu.switch(pinning=False, streams=False)
device = simgpu.start()
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.2),
                            torch.nn.Linear(16, 1)).to(device)
optimizer = torch.optim.AdamW(model.parameters())
run = viaduct.join(model, state={"optimizer": optimizer})
if '"timed"' in os.environ.get("VIADUCT_REHEARSAL", "") and run.site:
    assert not torch.are_deterministic_algorithms_enabled()
    assert any(type(each) is Pace for each in gc.get_objects()), "seals must come by time"
for _ in run.steps(20):
    loss = model(torch.randn(4, 8, device=device) + run.rank).square().mean()
    if not torch.are_deterministic_algorithms_enabled():
        loss = loss * (1 + 1e-6 * secrets.randbelow(1000))
    elif "lacks_kernel" in sys.argv and not torch.is_deterministic_algorithms_warn_only_enabled():
        raise RuntimeError("this operation has no deterministic kernel")
    loss.backward()
    run.average(loss=loss)
    optimizer.step()
    optimizer.zero_grad()
run.leave()
