"""A model with tied weights under FSDP and tensor parallelism, whatever the size of the mesh.
Arguments: the width; `fit FILE` saves the first weights and their loss, without splitting."""
import sys

import torch
import torch.nn.functional as F
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import viaduct

WIDTH = int(sys.argv[-1])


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


torch.manual_seed("fit" in sys.argv)        # the export must load other weights than it has
model, words = Net(), torch.arange(64) % 10
data = torch.utils.data.TensorDataset(words, words)
if "fit" in sys.argv:
    torch.save((model.state_dict(), F.cross_entropy(model(words), words).item()), sys.argv[2])
    sys.exit()
mesh, policy = viaduct.mesh(), MixedPrecisionPolicy(reduce_dtype=torch.bfloat16)
for block in model.blocks:
    parallelize_module(block, mesh["tensor"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
for part in (*model.blocks, model):
    fully_shard(part, mesh=mesh["shard"], mp_policy=policy)
optimizer = torch.optim.AdamW(model.parameters())
with torch.no_grad():
    model(words[:2])        # FSDP then keeps whole copies of the root's parameters

run = viaduct.join(model, optimizer, samples=len(data))
for x, y in run.loader(data, batch_size=8):
    assert len(x) == 8 // mesh["shard"].size(), "the shards divide a lane of 8 samples"
    F.cross_entropy(model(x), y).backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()
run.leave(eval=data)
