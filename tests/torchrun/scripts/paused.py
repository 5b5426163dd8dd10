"""An ordinary DDP script: paused.py GATES STEP TIMEOUT_S [--resume].

Rank 0 saves every fifth step, and all ranks read that save. In the first start, rank 0 makes the
file GATES/at before that step, and waits for GATES/go.
"""
import datetime
import hashlib
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

GATES, HELD_STEP, TIMEOUT_S = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=TIMEOUT_S))
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256))
optimizer, first = torch.optim.SGD(model.parameters(), lr=0.01), 0
if "--resume" in sys.argv:
    first, weights, _ = torch.load("out/save.pt")
    model.load_state_dict(weights)
print(f"begins after step {first}", flush=True)
for step in range(first + 1, 16):
    if (step, rank) == (HELD_STEP, 0):
        (GATES / "at").touch()
        while not (GATES / "go").exists():
            time.sleep(0.05)
    torch.manual_seed(2 * step + rank)
    optimizer.zero_grad()
    model(torch.randn(8, 256)).square().mean().backward()
    optimizer.step()
    if step % 5 == 0:
        if rank == 0:
            os.makedirs("out", exist_ok=True)
            torch.save((step, model.state_dict(), torch.randn(3_000_000)), "out/save.pt")
        dist.barrier()
        assert torch.load("out/save.pt")[0] == step
digest = hashlib.sha256(repr([each.tolist() for each in model.parameters()]).encode())
print(f"weights {digest.hexdigest()}", flush=True)
dist.destroy_process_group()
