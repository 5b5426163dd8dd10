"""FSDP2 with one replica per site has local steps and int8; over all ranks it is refused."""
import torch
import torch.distributed as dist
from common import PLACE, SITES, crossed, diloco, loss, net, refused, rounds, same, sgd, train
from torch.distributed.fsdp import fully_shard
from torch.nn.utils import vector_to_parameters

import viaduct

with refused(f"2 replicas by {len(SITES[0])} shards"):
    loss(fully_shard(net()), 0)

model, mesh = net(), viaduct.mesh()
for module in (model[0], model):
    fully_shard(module, mesh=mesh)
weights, optimizer = list(model.parameters()), sgd(model)
for step in range(8):
    train(model, [optimizer], [step])
    dist.all_reduce(torch.zeros(1))     # in each step
    if step in (2, 4):
        same([each.full_tensor() for each in model.state_dict().values()],
             diloco(*rounds(step + 1)), 1e-3)
        with torch.no_grad():
            loss(model, 0)      # leaves the root's weights gathered
assert crossed.count(("all_reduce", "int8")) == 2, crossed
dist.destroy_process_group()

wanted, ranks = net(), SITES[PLACE.site]
vector_to_parameters(diloco(*rounds(8)), wanted.parameters())
for shard, whole in zip(weights, wanted.parameters()):
    same([shard.to_local()], whole.chunk(len(ranks))[ranks.index(PLACE.rank)].flatten(), 1e-3)
