"""The first site ends before the merge at step 14, as a signal may have it."""
import torch
from common import RANK, net, sgd, train
from torch.nn.parallel import DistributedDataParallel

inner = net()
inner.register_buffer("own", torch.zeros(1))
model = DistributedDataParallel(inner)
train(model, [sgd(model)], range(2))
inner.own.fill_(1 + RANK)
train(model, [sgd(model)], range(2, 16 if RANK else 12))
assert inner.own == 1 + RANK
