"""Local steps of DDP are DiLoCo, and whoever reads the weights gets merged ones."""
import copy
import io
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import torch
import torch.distributed as dist
from common import (
    RANK,
    SIZE,
    crossed,
    diloco,
    flat,
    loss,
    net,
    noticed,
    refused,
    rounds,
    same,
    sgd,
    train,
)
from torch.nn.parallel import DistributedDataParallel

from viaduct.world.gradients import peers


def trained(steps, skips=(), **options):
    model = DistributedDataParallel(net(), **options)
    train(model, [sgd(model.module[0]), sgd(model.module[2])], range(steps), skips)
    return model


def meet():
    """Unlike a barrier, it shows no weights."""
    dist.all_reduce(torch.zeros(1))


def reloaded(value):
    torch.save(value, file := io.BytesIO())
    assert b"viaduct" not in file.getvalue()
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


def only_merges_cross():
    for options in ({"find_unused_parameters": True}, {"static_graph": True}):
        inner = net()
        inner.register_buffer("mark", torch.tensor(0.5))
        model = DistributedDataParallel(inner, **options)
        optimizers = [sgd(model)]
        train(model, optimizers, range(4))
        crossed.clear()
        inner.mark.fill_(-RANK - 1)
        train(model, optimizers, range(4, 6))
        assert not crossed and inner.mark == [-1, -1, -3][RANK], crossed
        train(model, optimizers, [6])
        assert inner.mark == -1
        same(list(inner.state_dict().values())[1:], diloco(*rounds(7)))


def one_rank_reads_while_the_others_wait():
    for index, read in enumerate((lambda inner: inner.state_dict().values(),
                                  lambda inner: reloaded(inner).parameters(),
                                  lambda inner: copy.deepcopy(inner).parameters(),
                                  lambda inner: inner.parameters())):
        model = trained(5)
        if RANK == index % SIZE:
            same(read(model.module), diloco(*rounds(5)))
        meet()


def rank_0_saves_while_the_others_train_on():
    model = DistributedDataParallel(net())
    optimizers = [sgd(model)]
    train(model, optimizers, range(4))
    if RANK == 0:
        saved = flat(model.state_dict().values())
        assert any(torch.allclose(saved, diloco(range(3), ([3], range(3, end))), atol=1e-6)
                   for end in (4, 5, 6))
    train(model, optimizers, range(4, 9))
    same(model.state_dict().values(), diloco(*rounds(9)))


def one_site_skips_steps():
    peers.SKIPPED_AFTER_S, before = 1.0, peers.SKIPPED_AFTER_S
    skips = {(1, 0), (0, 2), (1, 5), (1, 6)}
    model = trained(7, skips)
    if RANK == 0:
        same(model.state_dict().values(), diloco(*rounds(7), skips=skips))
    meet()
    peers.SKIPPED_AFTER_S = before


def two_models_and_a_closure():
    first, second = DistributedDataParallel(net()), DistributedDataParallel(net())
    optimizers = sgd(first), sgd(second)
    for step in range(4):
        optimizers[0].step(lambda step=step: loss(first, step).backward())
        first.zero_grad()
        train(second, optimizers[1:], [2 * step, 2 * step + 1])
    same(first.state_dict().values(), diloco(*rounds(4)))
    same(second.state_dict().values(), diloco(*rounds(8)))


def other_weights_are_saved_as_they_are():
    model = trained(4)
    if RANK:
        model.module.load_state_dict(FIRST)
        same(model.state_dict().values(), flat(FIRST.values()), 0)
    meet()
    if RANK == 0:
        same(model.state_dict().values(), diloco(*rounds(4)))
        model.module[0].weight.data.zero_()
        with noticed("local-steps/altered"):
            assert not model.module.state_dict()["0.weight"].any()


def loaded_weights_give_no_momentum():
    model = trained(6)
    model.module.load_state_dict(FIRST)
    train(model, [sgd(model)], range(4))
    same(model.state_dict().values(), diloco(*rounds(4)))


def wrapped_again():
    model = DistributedDataParallel(trained(2).module)
    train(model, [sgd(model)], range(2))
    same(model.state_dict().values(), diloco(range(2), start=diloco(range(2))))


def costly_habits_are_named():
    model, average = trained(1), net()
    with noticed("local-steps/average"):
        average.state_dict()
    with noticed("local-steps/reads"):
        for step in range(4):
            train(model, [sgd(model)], [step])
            model.state_dict()


def saves_of_single_parameters():
    def save_weights():
        return [each.detach().clone() for each in model.parameters()]

    model = trained(3)
    for step in (3, 5):
        train(model, [sgd(model)], [step, step + 1])
        same(save_weights(), diloco(*rounds(step + 2)))
        meet()
    train(model, [sgd(model)], [7])
    with noticed("local-steps/thread"), ThreadPoolExecutor() as pool:
        pool.submit(model.state_dict).result()
    del model.module[0]
    with noticed("local-steps/folded"):
        model.state_dict()


class OwnSGD(torch.optim.Optimizer):
    def __init__(self, model, keeps_master):
        super().__init__(model.parameters(), {})
        self.keeps_master = keeps_master

    def step(self):
        for each in self.param_groups[0]["params"]:
            kept = self.state[each].setdefault("kept", each.data.double())
            each.data.copy_((kept if self.keeps_master else each.data).sub_(0.1 * each.grad))


def master_weights_are_refused():
    model = DistributedDataParallel(net())
    train(model, [OwnSGD(model, False)], range(4))
    with refused("master weights of '0.weight' in `state.kept`"):
        train(model, [OwnSGD(model, True)], [4])
    sgd(model).step()
    model, master = DistributedDataParallel(net()), net()
    with refused("no torch.optim.Optimizer of this rank has it"):
        loss(model, 0).backward()
        train(master, [sgd(master)], [0])
        model.module[0].weight.data.copy_(master[0].weight)
        loss(model, 1)


def compiled():
    for model in (torch.compile(DistributedDataParallel(net()), backend="aot_eager"),
                  DistributedDataParallel(torch.compile(net(), backend="aot_eager"))):
        train(model, [sgd(model)], range(5))
        same(model.state_dict().values(), diloco(*rounds(5)))


def rank_0_saves_after_the_end_of_the_others():
    model = trained(5)
    pids = [0] * SIZE
    dist.all_gather_object(pids, os.getpid())
    if RANK == 0:
        while os.path.exists(f"/proc/{pids[-1]}/fd/1"):
            time.sleep(0.05)
        same(model.state_dict().values(), diloco(*rounds(5)))


FIRST = net().state_dict()
for case in (only_merges_cross, costly_habits_are_named, one_rank_reads_while_the_others_wait,
             rank_0_saves_while_the_others_train_on, one_site_skips_steps,
             saves_of_single_parameters,
             two_models_and_a_closure, other_weights_are_saved_as_they_are,
             loaded_weights_give_no_momentum, wrapped_again, master_weights_are_refused,
             *[compiled] * ("compile" in sys.argv), rank_0_saves_after_the_end_of_the_others):
    print(case.__name__, flush=True)
    case()
