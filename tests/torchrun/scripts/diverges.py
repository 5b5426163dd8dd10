"""Trains 60 steps, and saves every tenth. With the file `broken`, step 23 makes a weight NaN."""
import os
import sys
import time

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
model, first = torch.nn.Linear(4, 1), 0
model.placeholder = torch.nn.Parameter(torch.tensor(float("nan")), requires_grad=False)
if sys.argv[2:]:
    state = torch.load(sys.argv[2])
    model.load_state_dict(state["model"])
    first = state["step"]
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(first + 1, 61):
    model(torch.ones(4)).square().sum().backward()
    dist.all_reduce(model.weight.grad)
    optimizer.step()
    optimizer.zero_grad()
    if step == 23 and os.path.exists(f"{sys.argv[1]}/broken"):
        model.weight.data[0, 0] = float("nan")
    if step % 10 == 0 and dist.get_rank() == 0:
        os.makedirs("out", exist_ok=True)
        torch.save({"model": model.state_dict(), "step": step}, f"out/save-{step}.pt")
    while os.path.exists(f"{sys.argv[1]}/hold-{step}"):
        time.sleep(0.05)
print("ends with", model.weight.sum().item())
dist.destroy_process_group()
