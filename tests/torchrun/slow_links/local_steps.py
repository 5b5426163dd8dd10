"""Local steps of DDP are DiLoCo, and whoever reads the weights gets merged ones."""
import copy
import io
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import safetensors.torch
import torch
import torch.distributed as dist
from common import (
    PLACE,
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

from viaduct.torchrun import channel
from viaduct.torchrun.gradients import peers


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


def timeouts_allow_for_the_steps_since_the_sites_have_met():
    lines = dist.group.WORLD._line, dist.new_group()._line
    trained(5)
    assert [line.with_lag_s(10) for line in lines] == [30, 30]
    meet()
    assert [line.with_lag_s(10) for line in lines] == [10, 30]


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
    train(model, [sgd(model)], range(7, 10))
    dist.all_gather_object(counts := [0] * SIZE, channel.steps())
    assert len(set(counts)) == 1, counts


def rank_0_evaluates_alone():
    """Under torchrun, DDP pairs its broadcast of buffers with the others' next one."""
    inner = net()
    inner.register_buffer("mark", torch.tensor(0.5))
    model = DistributedDataParallel(inner)
    weights, optimizers = list(model.parameters()), [sgd(model)]
    for first in (0, 3, 6):
        train(model, optimizers, range(first, first + 3))
        if RANK == 0 and first < 6:
            with torch.no_grad():
                loss(model, 0)
            same(weights, diloco(*rounds(first + 3)))
    same(list(inner.state_dict().values())[1:], diloco(*rounds(9)))


def each_evaluation_sees_merged_weights():
    model = DistributedDataParallel(net())
    weights, optimizers = list(model.parameters()), [sgd(model)]
    for first in range(0, 10, 2):
        train(model.train(), optimizers, [first, first + 1])
        with torch.inference_mode():
            model.module.eval()
        same(weights, diloco(*rounds(first + 2)))
    for step in range(10, 14):
        train(model.train(), optimizers, [step])
        model.eval()
    assert not torch.allclose(flat(weights), diloco(*rounds(14)))      # not in each step


def evaluations_at_odd_moments_see_merged_weights():
    model = DistributedDataParallel(net())
    weights, optimizers = list(model.parameters()), [sgd(model)]
    for steps in [0, 1], [2, 3], [4]:
        train(model.train(), optimizers, steps)
        model.eval()
        same(weights, diloco(*rounds(steps[-1] + 1)))
    train(model.train(), optimizers, [5, 6])
    with model.no_sync():
        loss(model, 7).backward()
    model.eval()
    same(weights, diloco(*rounds(7)))


def a_merge_that_eval_mode_hides_is_named():
    model = trained(3)
    with noticed("local-steps/eval-mode"):
        train(model.eval(), [sgd(model)], [3])


def a_saved_teacher_trains_on_as_it_was():
    model = trained(4)
    teacher = model.module[0].weight.detach().clone()
    before = teacher.clone()
    assert not torch.equal(reloaded(teacher), before)
    train(model, [sgd(model)], [4])
    assert torch.equal(teacher, before)


def halves_are_frozen_in_turn():
    """Lightning trains a GAN so, with one forward pass of DDP for both."""
    model = DistributedDataParallel(net(), find_unused_parameters=True)
    halves = model.module[0], model.module[2]
    for step in range(4):
        with model.no_sync():
            model(torch.zeros(8))
        for trained_half, other in halves, halves[::-1]:
            other.requires_grad_(False)
            model.reducer.prepare_for_backward([value := loss(model.module, step)])
            value.backward()
            sgd(trained_half).step()
            model.zero_grad()
            other.requires_grad_(True)
    dist.broadcast(first := flat(model.state_dict().values()), 0)
    same(model.state_dict().values(), first, 0)


def a_distributed_checkpoint_steps_inside_the_save():
    model = trained(5)
    state, optimizer = model.state_dict(), torch.optim.SGD(model.parameters(), 0.0)
    optimizer.step()
    same(state.values(), diloco(*rounds(5)))
    train(model, [sgd(model)], [5])
    same(model.state_dict().values(), diloco(*rounds(6)))


def copies_of_single_tensors_are_saved_merged():
    model = DistributedDataParallel(net())
    weights = list(model.parameters())
    for step, store in enumerate((reloaded, lambda tensors: safetensors.torch.load(
            safetensors.torch.save(tensors)))):
        train(model, [sgd(model)], [2 * step, 2 * step + 1])
        found = store({str(n): each.detach().clone() for n, each in enumerate(weights)})
        same([found[name] for name in sorted(found)], diloco(*rounds(2 * step + 2)))


def a_frozen_average_is_named():
    inner = net()
    inner.teacher = torch.nn.Identity()
    inner.teacher.weight = torch.nn.Parameter(torch.zeros(3), requires_grad=False)
    model = DistributedDataParallel(inner)
    train(model, [sgd(model)], range(4))
    inner.teacher.weight.data.lerp_(inner[2].bias.data, 0.1)
    with noticed("local-steps/frozen"):
        train(model, [sgd(model)], range(4, 7))


def a_step_tries_other_weights():
    """As SAM does. The third sum of a round is such a trial."""
    model = DistributedDataParallel(net())
    weights, optimizer = list(model.parameters()), sgd(model)
    for step in range(6):
        loss(model, step).backward()
        kept = [each.data.clone() for each in weights]
        weights[0].data.add_(1.0)
        (0 * loss(model, step)).backward()
        for each, value in zip(weights, kept):
            each.data.copy_(value)
        optimizer.step()
        optimizer.zero_grad()
    model(torch.zeros(8))
    dist.broadcast(first := flat(weights), 0)
    same(weights, first, 0)
    model = DistributedDataParallel(net())
    optimizer = torch.optim.LBFGS(model.parameters(), 0.01, max_iter=4)
    optimizer.step(lambda: (model.zero_grad(), value := loss(model, 0), value.backward())[1])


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


def diverged_weights_do_not_count_as_altered():
    model = trained(3)
    loss(model, 3).mul(torch.nan).backward()
    sgd(model).step()
    assert model.module.state_dict()["0.weight"].isnan().any()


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
    average = net().requires_grad_(False)
    model = trained(1)
    net().state_dict()      # as from_pretrained() does; it is no average
    with noticed("local-steps/average"):
        average.state_dict()
    with noticed("local-steps/reads"):
        for step in range(4):
            train(model, [sgd(model)], [step])
            model.state_dict()


def saves_of_single_parameters():
    def any_name():
        return [each.detach().clone() for each in model.parameters()]

    model = trained(3)
    for step in (3, 5):
        train(model, [sgd(model)], [step, step + 1])
        same(any_name(), diloco(*rounds(step + 2)))
        meet()
    train(model, [sgd(model)], [7])
    with noticed("local-steps/thread"), ThreadPoolExecutor() as pool:
        pool.submit(model.state_dict).result()


class Adapted(torch.nn.Linear):
    def __init__(self):
        super().__init__(8, 3)
        self.weight.requires_grad_(False)
        self.delta = torch.nn.Parameter(torch.zeros(3, 8))

    def forward(self, x):
        return super().forward(x) + x @ self.delta.T

    def fold(self):
        self.weight.data += self.delta.data
        del self.delta


def only_a_fold_before_the_merge_is_named():
    def inside_a_round(inner):
        model = DistributedDataParallel(inner)
        train(model, [sgd(model)], range(4))
        meet()
        return inner

    for make, fold in ((Adapted, Adapted.fold), (
            lambda: torch.nn.utils.parametrizations.weight_norm(torch.nn.Linear(8, 3)),
            lambda inner: torch.nn.utils.parametrize.remove_parametrizations(inner, "weight"))):
        fold(inner := inside_a_round(make()))
        with noticed("local-steps/folded"):
            inner.state_dict()
        inner = inside_a_round(make())
        with noticed():
            inner.state_dict()
            fold(inner)
            inner.state_dict()
    for head in torch.nn.Identity(), torch.nn.Linear(15, 2):
        inner = net()
        inner[0].bias.requires_grad_(False)
        inside_a_round(inner)[2] = head
        with noticed():
            inner.bfloat16().state_dict()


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
    model = trained(3)
    kept = model.module[0].weight.data.clone()
    with refused("has undone a merge"):
        loss(model, 3).backward()
        model.module[0].weight.data.copy_(kept)
        sgd(model).step()
    sgd(model).step()
    model, master = DistributedDataParallel(net()), net()
    with refused("no torch.optim.Optimizer of this rank has it"):
        for step in range(3):
            loss(model, step).backward()
            train(master, [sgd(master)], [step])
            model.module[0].weight.data.copy_(master[0].weight)


def a_saved_average_of_plain_tensors_is_named():
    model = trained(2)
    best, weight = copy.deepcopy(model.state_dict()), model.module[0].weight.data
    train(model, [sgd(model)], range(2, 5))
    reloaded([best, FIRST])
    with noticed("local-steps/average"), torch.inference_mode():
        reloaded(weight.lerp(FIRST["0.weight"], 0.5))


class Pulling(torch.optim.Optimizer):
    """Towards its first weights minus the sum of all steps, as in dual averaging."""

    def __init__(self, model):
        super().__init__(model.parameters(), {})

    def step(self):
        for each in self.param_groups[0]["params"]:
            first = self.state[each].setdefault("first", each.data.clone())
            total = self.state[each].setdefault("total", torch.zeros_like(first))
            each.data.lerp_(first - total.add_(each.grad, alpha=0.1), 0.1)


class Hiding(torch.optim.SGD):
    kept = None

    def step(self):
        each = self.param_groups[0]["params"][0]
        each.data.copy_(torch.tensor(self.kept or each.tolist()) - 0.01 * each.grad)
        self.kept = each.tolist()


def what_spoils_a_merge_is_named():
    model = DistributedDataParallel(net())
    train(model, [OwnSGD(model, False)], range(16))
    with noticed("local-steps/optimizer"):
        train(model, [Pulling(model)], range(16))
    weight = model.module[0].weight.data
    with noticed("local-steps/outside"):
        for step in range(12):
            train(model, [sgd(model)], [step])
            weight.clamp_(-0.1, 0.1)
    train(model, [sgd(model)], [0])
    with refused(f"'0.weight' is NaN or infinite at site {PLACE.sites[PLACE.site].name}"):
        kept, weight[0, 0] = float(weight[0, 0]), torch.nan
        train(model, [sgd(model)], [1])
    weight[0, 0] = kept
    train(model, [sgd(model)], [1])
    model = DistributedDataParallel(net())
    with noticed("local-steps/undone"):
        train(model, [Hiding(model.parameters())], [0] * 18)
    model = DistributedDataParallel(net())
    weight, optimizer = model.module[0].weight.data, sgd(model)
    optimizer.register_step_post_hook(lambda *_: weight.div_(weight.norm(dim=1, keepdim=True)))
    with noticed("local-steps/outside"):
        train(model, [optimizer], [*range(12)] * 3)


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
for case in (only_merges_cross, a_saved_average_of_plain_tensors_is_named,
             costly_habits_are_named, one_rank_reads_while_the_others_wait,
             rank_0_saves_while_the_others_train_on, one_site_skips_steps,
             saves_of_single_parameters, rank_0_evaluates_alone, halves_are_frozen_in_turn,
             only_a_fold_before_the_merge_is_named,
             each_evaluation_sees_merged_weights, a_distributed_checkpoint_steps_inside_the_save,
             copies_of_single_tensors_are_saved_merged, a_frozen_average_is_named,
             a_step_tries_other_weights, evaluations_at_odd_moments_see_merged_weights,
             a_merge_that_eval_mode_hides_is_named, a_saved_teacher_trains_on_as_it_was,
             two_models_and_a_closure, other_weights_are_saved_as_they_are,
             diverged_weights_do_not_count_as_altered,
             loaded_weights_give_no_momentum, wrapped_again, master_weights_are_refused,
             what_spoils_a_merge_is_named, timeouts_allow_for_the_steps_since_the_sites_have_met,
             *[compiled] * ("compile" in sys.argv), rank_0_saves_after_the_end_of_the_others):
    print(case.__name__, flush=True)
    case()
