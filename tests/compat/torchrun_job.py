"""An unchanged program with DDP: torchrun_job.py [--resume]. Rank 0 saves after step 4 of 8."""
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank, first = dist.get_rank(), 0
torch.manual_seed(0)
model = torch.nn.Linear(4, 2)
os.makedirs("out", exist_ok=True)
if "--resume" in sys.argv:
    first = 4
    model.load_state_dict(torch.load("out/save.pt"))
wrapped = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(first + 1, 9):
    x = torch.randn(8, 4, generator=torch.Generator().manual_seed(2 * step + rank))
    (wrapped(x) - x[:, :2]).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 4 and rank == 0:
        torch.save(model.state_dict(), "out/save.pt")
    while step == 6 and not list(Path(os.environ["VIADUCT_RUN"]).glob("ckpt/*/step-*4")):
        time.sleep(0.05)
print("package", sys.modules["viaduct"].__file__)
print("from step", first, "to", [each.tolist() for each in model.state_dict().values()])
