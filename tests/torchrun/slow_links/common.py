"""For the programs of test_gradients.py. Each rank computes alone what all sites must get."""
import contextlib
import copy
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn

from viaduct.common.messages import place
from viaduct.torchrun import channel
from viaduct.torchrun.group.observers import Observer, Order, observe

dist.init_process_group("gloo")
PLACE = place.from_environment()
RANK, SIZE = PLACE.rank, PLACE.size
SITES = [PLACE.ranks_of(site) for site in range(len(PLACE.sites))]
EVERY = 3
OUTER_LR, OUTER_MOMENTUM = 0.9, 0.3     # of short rounds
crossed = []        # the call, and the name of its codec


class Recorder(Observer):
    def crosses(self, ranks, call, size_bytes, treatment):
        crossed.append((call, treatment and treatment.codec and treatment.codec.name))


observe(Order.METER, Recorder())


def net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 15), nn.Tanh(), nn.Linear(15, 3))


def loss(model, step, rank=RANK):
    x = torch.randn(4, 8, generator=torch.Generator().manual_seed(100 * step + rank))
    return (model(x) - x[:, :3]).square().mean()


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.1)


def train(model, optimizers, steps, skips=()):
    for step in steps:
        loss(model, step).backward()
        for optimizer in optimizers:
            if (PLACE.site, step) not in skips:
                optimizer.step()
            optimizer.zero_grad()


def flat(tensors):
    return torch.cat([tensor.detach().flatten() for tensor in tensors])


def diloco(*rounds, skips=(), start=None):
    """The weights after these rounds. A round has the steps of all sites, or a tuple per site.

    One that is cut short gives the plain mean.
    """
    common = flat(net().parameters()) if start is None else start
    momentum = torch.zeros_like(common)
    for steps in rounds:
        change = torch.zeros_like(common)
        for site, ranks in enumerate(SITES):
            model = net()
            nn.utils.vector_to_parameters(copy.deepcopy(common), model.parameters())
            for step in steps[site] if isinstance(steps, tuple) else steps:
                mean = sum(loss(model, step, rank) for rank in ranks) / len(ranks)
                weights = list(model.parameters())
                for weight, gradient in zip(weights, torch.autograd.grad(mean, weights)):
                    weight.data -= 0.1 * gradient * ((site, step) not in skips)
            change += (common - flat(model.parameters())) * len(ranks) / SIZE
        if len(steps[0] if isinstance(steps, tuple) else steps) < EVERY:
            common = common - change
            continue
        momentum = OUTER_MOMENTUM * momentum + change
        common = common - OUTER_LR * (change + OUTER_MOMENTUM * momentum)
    return common


def rounds(steps):
    return [range(first, min(first + EVERY, steps)) for first in range(0, steps, EVERY)]


def same(tensors, wanted, within=1e-6):
    torch.testing.assert_close(flat(tensors), wanted, atol=within, rtol=0)


@contextlib.contextmanager
def refused(words):
    """Keeps the refusal from the parent, which would end the run."""
    with mock.patch.object(channel, "fail", side_effect=channel.Refused) as fail:
        with contextlib.suppress(RuntimeError):
            yield
    assert fail.called and words in fail.call_args[0][0], (words, fail.call_args)


@contextlib.contextmanager
def noticed(*kinds):
    with mock.patch.object(channel, "notice") as notice:
        yield
    assert {call[0][0] for call in notice.call_args_list} == {*kinds}, notice.call_args_list
