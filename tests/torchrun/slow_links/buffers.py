"""With a codec, DDP's ranks get the first rank's buffers, but equal ones do not cross."""
from unittest import mock

import torch
import torch.distributed as dist
from common import RANK, loss, net, sgd

from viaduct.torchrun import channel
from viaduct.torchrun.group.observers import Observer, Order, observe

sizes = []


class Broadcasts(Observer):
    def crosses(self, ranks, call, size_bytes, treatment):
        sizes.extend([size_bytes] * (call == "broadcast"))


observe(Order.METER, Broadcasts())
module = net()
module.register_buffer("mask", torch.ones(300, 300, dtype=torch.bool).tril().T)
module.register_buffer("average", torch.zeros(20_000))
module.register_buffer("count", torch.tensor(0))
module.register_buffer("empty", torch.zeros(0))
model, optimizer = torch.nn.parallel.DistributedDataParallel(module), sgd(module)


def step(number):
    """Returns the bytes of the step's broadcasts."""
    sizes.clear()
    loss(model, number).backward()
    optimizer.step()
    return sum(sizes)


with mock.patch.object(channel, "notice") as notice:
    for number in range(6):
        module.average += 1
        assert step(number) == 0 or number == 1     # DDP then sends the order of its buckets
    module.average[777] += RANK
    assert step(6) == 80_000 and module.average.eq(6).all()
    module.count += 1 + RANK
    assert step(7) == 80_008 and module.count == 1
    assert [step(8), step(9)] == [8, 0]
assert not notice.called

for number in range(10, 16):
    module.average += 1 + RANK
    dist.broadcast(torch.zeros(10_000), 0)
    step(number)
    assert module.average.eq(number - 3).all()
dist.destroy_process_group()
