"""int8 rounds the gradients of DDP, however it is set up, and nothing else."""
import math
import sys

import torch
import torch.distributed as dist
from common import RANK, SIZE, crossed, flat, loss, net, refused, same, sgd
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

ELEMENTS = flat(net().parameters()).numel()


def own_sum(*_, elements=ELEMENTS):
    values = torch.arange(elements).float().square()
    dist.all_reduce(total := values.clone())
    assert torch.equal(total, values * SIZE)


def hook_with_own_sum(state, bucket):
    own_sum(elements=100)
    return default_hooks.allreduce_hook(state, bucket)


def check(model):
    """Of two micro-batches. The second step has new buckets."""
    plain = net()
    sum(loss(plain, step, rank) / SIZE for step in (0, 1) for rank in range(SIZE)).backward()
    exact = flat(each.grad for each in plain.parameters())
    loss(model, 0).backward()
    model.zero_grad()
    crossed.clear()
    with model.no_sync():
        loss(model, 0).backward()
    last = loss(model, 1)
    last.register_hook(own_sum)
    last.backward()
    assert crossed.count(("all_reduce", "int8")) == 1, crossed
    got = flat(each.grad for each in model.parameters())
    assert 1e-4 < (got - exact).abs().max() < exact.abs().max() / 100
    dist.broadcast(first := got.clone(), 0)
    same([got], first, 0)


for options in ({}, {"find_unused_parameters": True}, {"static_graph": True},
                {"gradient_as_bucket_view": True}):
    check(DistributedDataParallel(net(), **options))
for hook in (default_hooks.fp16_compress_hook, hook_with_own_sum):
    model = DistributedDataParallel(net())
    model.register_comm_hook(None, hook)
    check(model)
model = DistributedDataParallel(net())
model._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
check(model)
if "compile" in sys.argv:
    check(torch.compile(DistributedDataParallel(net()), backend="aot_eager"))
    check(DistributedDataParallel(torch.compile(net(), backend="aot_eager")))

model = DistributedDataParallel(net())
bias = model.module[2].bias
(loss(model, 0) - bias[0] * (math.inf if RANK == SIZE - 1 else 1)).backward()
assert bias.grad[0] == -math.inf and bias.grad[1:].isfinite().all()
sgd(model).step()

with refused("powerSGD_hook"):
    model = DistributedDataParallel(net())
    model.register_comm_hook(powerSGD_hook.PowerSGDState(None), powerSGD_hook.powerSGD_hook)
    loss(model, 0).backward()
dist.barrier()
