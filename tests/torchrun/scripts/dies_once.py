"""An ordinary DDP script. Its rank 1 raises in the first start, and cleans up slowly."""
import os
import sys
import time

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer, first = torch.optim.SGD(model.parameters(), lr=0.125), 0
if "--resume" in sys.argv:
    first, weights = torch.load("out/save.pt")
    model.load_state_dict(weights)
for step in range(first + 1, 11):
    optimizer.zero_grad()
    model(torch.ones(4)).mul(dist.get_rank() + 1).sum().backward()
    optimizer.step()
    if step % 5 == 0 and dist.get_rank() == 0:
        os.makedirs("out", exist_ok=True)
        torch.save((step, model.state_dict()), "out/save.pt")
    if (step, first, dist.get_rank()) == (8, 0, 1):
        del model
        dist.destroy_process_group()
        time.sleep(2)
        raise KeyError("the cause")
print(f"finished from step {first}")
dist.destroy_process_group()
