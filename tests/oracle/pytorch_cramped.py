#!/usr/bin/env python3
"""A tiny script. With CRAMPED, its activations do not fit beside sums on the GPU."""
import os

import pytorch_device
import torch

import viaduct
from viaduct import gpu

torch.set_num_threads(1)
torch.manual_seed(3)
choose, chosen = gpu.choose, []
gpu.choose = lambda held: chosen.append(choose(held)) or chosen[-1]
data = torch.utils.data.TensorDataset(torch.randn(32, 5), torch.randn(32, 2))
model = torch.nn.Linear(5, 2).to(pytorch_device.DEVICE)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run = viaduct.join(model, optimizer, samples=len(data))
for x, y in run.loader(data, batch_size=4):
    if os.environ.get("CRAMPED") and any(chosen):
        raise torch.cuda.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB")
    torch.nn.functional.mse_loss(model(x), y).backward()
    optimizer.step()
    optimizer.zero_grad()
run.leave()
