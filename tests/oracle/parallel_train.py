"""A small network as a plain model, or over the ranks of a site by FSDP and tensor parallelism. KIND: plain or parallel;
SAMPLES and SIZE: of the data and of a micro-batch. DEFAULT_MESH: FSDP makes its own mesh, without names."""
import ctypes
import os
import time

import torch
import torch.nn as nn
import torch.nn.functional as F
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import viaduct
from pytorch_device import DEVICE

if "TEST_NETWORK" in os.environ:     # a fork begins in the namespace of its server
    with open(os.environ["TEST_NETWORK"], "rb") as network:
        assert ctypes.CDLL(None).setns(network.fileno(), 0) == 0
SAMPLES = int(os.environ["SAMPLES"])
torch.set_num_threads(1)
torch.manual_seed(3)
torch.Tensor.numpy = None       # PyTorch does not require NumPy, so viaduct.join must not


class Layer(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm, self.up, self.down = nn.LayerNorm(24), nn.Linear(24, 52), nn.Linear(52, 24)

    def forward(self, x):
        return x + self.down(F.gelu(self.up(self.norm(x))))


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.enter, self.layers, self.leave = nn.Linear(10, 24), nn.ModuleList(Layer() for _ in range(2)), nn.Linear(24, 5)
        self.enter.bias.requires_grad_(False)
        self.gain = nn.Parameter(torch.ones(1))     # most ranks have nothing of it
        self.register_buffer("turns", torch.tensor(7))

    def forward(self, x):
        self.turns += torch.is_grad_enabled()
        x = self.enter(x) * (1 + self.turns % 3 / 10)
        for layer in self.layers:
            x = layer(x)
        return self.leave(x) * self.gain


x = torch.randn(SAMPLES, 10, generator=torch.Generator().manual_seed(9))
data = torch.utils.data.TensorDataset(x, (x[:, :5] + 0.3 * x[:, 5:]).argmax(1))
model = Net().to(DEVICE)
if os.environ["KIND"] == "parallel":
    mesh = viaduct.mesh()
    if mesh["tensor"].size() > 1:
        for layer in model.layers:
            parallelize_module(layer, mesh["tensor"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
    if mesh["shard"].size() > 1 or mesh["tensor"].size() == 1:
        for part in (*model.layers, model):
            fully_shard(part, mesh=None if os.environ.get("DEFAULT_MESH") else mesh["shard"])
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
evaluate = torch.no_grad()(lambda: model(data[:2][0].to(DEVICE)))       # FSDP then keeps whole copies of the root's parameters
evaluate()
run = viaduct.join(model, optimizer, samples=SAMPLES)
for x, y in run.loader(data, batch_size=int(os.environ["SIZE"])):
    time.sleep(float(os.environ.get("SLOW", 0)))
    while os.path.exists(f"{os.environ.get('VIADUCT_RUN')}.hold-{run.step}"):      # until a kill
        time.sleep(0.05)
    F.cross_entropy(model(x.to(DEVICE)), y.to(DEVICE)).backward()
    run.clip_grad_norm_(1.0)
    optimizer.step()
    optimizer.zero_grad()
    if run.step % 5 == 4:
        evaluate()
run.leave()
