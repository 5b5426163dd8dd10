"""Makes small calls in each local step. With `kept`, the spec lists logged() and summed()."""
import sys

import torch
import torch.distributed as dist
from common import PLACE, RANK, SITES, SIZE, diloco, loss, net, rounds, same, sgd

HERE, EVERYONE, STEPS = list(SITES[PLACE.site]), list(range(SIZE)), 10
FILLED = [each if each in HERE else None for each in EVERYONE]
for index, place in enumerate(each for each in EVERYONE if each not in HERE):
    FILLED[place] = HERE[index % len(HERE)]


def total(ranks):
    return sum(10 + 2 * each for each in ranks) * SIZE / len(ranks)


def summed(dtype=torch.float32):
    dist.all_reduce(value := torch.tensor(10 + 2 * RANK, dtype=dtype))
    return value.item()


def logged():
    dist.all_gather_object(texts := [None] * SIZE, "x" * 30 * RANK)
    dist.reduce(value := torch.tensor(10.0 + 2 * RANK), 0)
    parts = [torch.zeros(2) for _ in EVERYONE]
    dist.gather(torch.full((2,), float(RANK)), parts if RANK == SIZE - 1 else None, SIZE - 1)
    dist.barrier()
    return [len(each) // 30 for each in texts], value.item(), [int(each[0]) for each in parts]


def unlisted():
    dist.all_reduce(value := torch.tensor(10.0 + 2 * RANK))
    return value.item()


def must_stop(step):
    dist.all_reduce(flag := torch.tensor(float(step == STEPS - 1 and RANK == SIZE - 1)))  # flag
    dist.broadcast(flag, 0)
    return bool(flag)


model = torch.nn.parallel.DistributedDataParallel(net())
optimizer = sgd(model)
for step in range(2 * STEPS):
    model.train()
    loss(model, step).backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 6 and RANK == 0:     # it alone is in eval mode at the next calls
        model.eval()
    stays = "kept" in sys.argv and step >= 3
    assert summed() == summed(torch.int64) == total(HERE if stays else EVERYONE), step
    texts, reduced, parts = logged()
    assert texts == (FILLED if stays else EVERYONE), (step, texts)
    assert reduced == (10 + 2 * RANK if RANK else total(HERE if stays else EVERYONE))
    assert RANK < SIZE - 1 or parts == (FILLED if stays else EVERYONE)
    if "split" in sys.argv:     # only some ranks have a listed caller: inside a site, and a site
        assert (unlisted() if RANK == 1 else summed()) == total(EVERYONE)
        assert (unlisted() if PLACE.site else summed()) == total(EVERYONE)
    if step in (4, 5, 8):       # an evaluation shares the helper
        assert [summed() for _ in range(2)] == [total(EVERYONE)] * 2
    if must_stop(step):
        break
assert step == STEPS - 1
same(model.state_dict().values(), diloco(*rounds(STEPS)))
dist.destroy_process_group()
