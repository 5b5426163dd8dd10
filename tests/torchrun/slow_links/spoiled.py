"""spoiled.py folded|undone [--mended]: makes a mistake that spoils the merges of local steps."""
import os
import sys

import torch
from common import RANK, loss, net, sgd
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parametrizations, parametrize

mistake = "" if "--mended" in sys.argv else sys.argv[1]
inner = net()
parametrizations.weight_norm(inner[2])
model = DistributedDataParallel(inner)
weight, optimizer = inner[0].weight, sgd(model)
kept = weight.tolist()
for _ in range(31):
    loss(model, 0).backward()
    weight.grad.mul_(0.1)
    optimizer.step()
    if mistake == "undone":
        weight.data.copy_(torch.tensor(kept) - 0.1 * weight.grad)
        kept = weight.tolist()
    optimizer.zero_grad()
if RANK == 0 and mistake != "folded":
    inner.state_dict()
parametrize.remove_parametrizations(inner[2], "weight")
if RANK == 0:
    os.makedirs("out", exist_ok=True)
    torch.save(inner.state_dict(), "out/last.pt")
torch.distributed.destroy_process_group()
