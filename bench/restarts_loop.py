"""The plain loop of bench/restarts.py. It resumes by itself."""
from __future__ import annotations

import os
from typing import Any

import restarts_work as work
import torch
import torch.distributed as dist


class Net(torch.nn.ModuleList):
    def forward(self, x: torch.Tensor) -> Any:
        return work.batch_loss(x)


dist.init_process_group("gloo")
net = torch.nn.parallel.DistributedDataParallel(Net([work.LAYER]))
optimizer, done = torch.optim.AdamW(net.parameters()), 0
if os.path.exists("out/save.pt"):
    done, weights, moments, _ = torch.load("out/save.pt")
    net.load_state_dict(weights)
    optimizer.load_state_dict(moments)
for step in range(done + 1, work.STEPS + 1):
    net(work.rows_of(step, dist.get_rank())).backward()
    optimizer.step()
    optimizer.zero_grad()
    if dist.get_rank() == 0:
        work.note(step)
    if dist.get_rank() == 0 and step % work.SAVE_STEPS == 0:
        os.makedirs("out", exist_ok=True)
        more = torch.frombuffer(bytearray(os.urandom(work.SAVE_BYTES)), dtype=torch.uint8)
        torch.save([step, net.state_dict(), optimizer.state_dict(), more], "out/save.tmp")
        os.replace("out/save.tmp", "out/save.pt")
