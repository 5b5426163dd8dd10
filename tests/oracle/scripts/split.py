"""A model with tied weights under FSDP and tensor parallelism. Saves its last loss in FILE, its argument."""
import sys

import torch
import torch.nn.functional as F
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import viaduct

WIDTH = 8


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed, self.head = nn.Embedding(10, WIDTH), nn.Linear(WIDTH, 10, bias=False)
        self.head.weight = self.embed.weight
        self.blocks = nn.Sequential(*(
            nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH))
            for _ in range(8)))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(self.blocks(self.embed(x)))


torch.manual_seed(1)
model, words = Net(), torch.arange(64) % 10
data = torch.utils.data.TensorDataset(words, words)
mesh, policy = init_device_mesh("cpu", (1, 1), mesh_dim_names=("shard", "tensor")), MixedPrecisionPolicy(reduce_dtype=torch.bfloat16)
for block in model.blocks:
    parallelize_module(block, mesh["tensor"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
for part in (*model.blocks, model):
    fully_shard(part, mesh=mesh["shard"], mp_policy=policy)
optimizer = torch.optim.AdamW(model.parameters())
with torch.no_grad():
    model(words[:2])        # FSDP then keeps whole copies of the root's parameters

run = viaduct.join(model, state={"optimizer": optimizer}, data_mesh=mesh["shard"])
run.export(eval=data)
loader = run.loader(data, batch_size=8)
for _ in run.epochs(1):
    for x, y in loader:
        F.cross_entropy(model(x), y).backward()
        run.average()
        optimizer.step()
        optimizer.zero_grad()
run.leave()
with torch.no_grad():
    torch.save(F.cross_entropy(model(words), words).item(), sys.argv[1])
