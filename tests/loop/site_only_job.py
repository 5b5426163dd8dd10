"""Reaches one site in each way. A comment names what the notice must say of its line."""
import torch  # noqa: I001 (first, so that the spare process serves it)
import os
import warnings

import torch.distributed as dist
from torch.distributed import _functional_collectives as functional
from torch.distributed import all_gather_object, get_world_size


def scaled(rate):
    return rate * int(os.environ["WORLD_SIZE"])     # notice: world size


rate = scaled(0.1)

import viaduct  # noqa: E402


def gathered(tensor):
    if dist.is_initialized():   # notice: all_gather (skipped with one rank)
        dist.all_gather([tensor], tensor)


@torch.compile(backend="eager", fullgraph=True)
def compiled(tensor):
    if dist.is_initialized() and dist.get_world_size() and os.environ.get("WORLD_SIZE"):
        dist.all_reduce(tensor)     # notice: all_reduce
    return tensor + 1


@torch.compile(backend="eager")
def broken(tensor):
    dist.broadcast(tensor, 0)       # notice: broadcast


rank = viaduct.rank()
rate = rate * int(os.environ.get("WORLD_SIZE", "1"))    # notice: world size
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), rate)
run = viaduct.join(model, state={"optimizer": optimizer})
assert run.rank == rank
for step in run.steps(4):
    x = torch.tensor([1.0 + rank])
    if step == 3:
        with warnings.catch_warnings():
            warnings.filterwarnings("error", "Dynamo")      # it must not compile the watch
            broken(x)
    elif step == 0:
        gathered(x)
        dist.init_process_group("gloo")
        compiled(x)
    else:
        all_gather_object([None], step)     # notice: all_gather_object
        functional.all_reduce(x, "sum", dist.group.WORLD).wait()  # notice: all_reduce
        x /= get_world_size()       # notice: world size
    model(x).sum().backward()
    run.average()
    optimizer.step()
    optimizer.zero_grad()
dist.barrier()
run.leave()
dist.destroy_process_group()
