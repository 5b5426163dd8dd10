"""Sums inside a site on the simulated GPU, whose NCCL adds in an order that follows the layout."""
import contextlib
import copy
import functools
import re
from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch._dynamo  # DDP loads it: once here, and not in each rank
import torch.distributed as dist
from loop import forks
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import simgpu
import viaduct
import viaduct.loop.joining  # once here, and not in each rank
from simgpu import llama, runs
from viaduct.loop.mesh import buckets, models, site, transport_check
from viaduct.loop.mesh.sums import Sums
from viaduct.loop.sync.gradients import last_pass

RANKS = 3       # with two, each order of a sum gives the same bits


def make_small():
    """In a fork."""
    transport_check.MESSAGE_ELEMENTS, site.VOTE_WAIT = 64, timedelta(minutes=5)
    buckets.LARGE_ELEMENTS, buckets.BUCKET_ELEMENTS = 40, 50


class Net(nn.Module):
    """Its gradients are the tensors that it is called with."""

    def __init__(self):
        super().__init__()
        self.a, self.bias = nn.Parameter(torch.zeros(9, 7)), nn.Parameter(torch.zeros(5))
        self.b = nn.Parameter(torch.zeros(4, 3, 2, 2).to(memory_format=torch.channels_last))

    def forward(self, given):
        return sum((getattr(self, name) * value).sum() for name, value in given.items())


def backward(model, rank, number=0, without=()):
    draw = torch.Generator().manual_seed(10 * rank + number)
    model({name: torch.randn(p.shape, generator=draw).to(p) for name, p in models.named(model)
           if name not in without}).backward()


def unsynced(model, rank):
    with getattr(model, "no_sync", contextlib.nullcontext)():
        backward(model, rank, 1)


def then(change):
    """A pass, after which one rank does something to a gradient."""
    def step(model, rank):
        backward(model, rank)
        if rank == 1:
            change(next(model.parameters()))
    return step


def through_an_old_alias(model, rank):
    p = next(model.parameters())
    p.grad = torch.zeros_like(p)
    alias = p.grad.data
    backward(model, rank)
    alias.mul_(rank)


# A step, whether its second run is summed early, and options.
SCRIPTS = {
    "plain": (backward, True, {}),
    "bf16 with counts": (backward, True, {"dtype": torch.bfloat16, "count": 7}),
    "no_sync": (lambda *a: (unsynced(*a), backward(*a)), True, {}),
    "two passes": (lambda *a: (backward(*a, 1), backward(*a)), True, {}),
    "unused": (lambda model, rank: backward(model, rank, without=("a", "b") if rank else ("b",)),
               True, {"find_unused_parameters": True}),
    "no_sync last": (lambda *a: (backward(*a), unsynced(*a)), False, {}),
    "clips": (then(lambda p: p.grad.data.clamp_(-0.5, 0.5)), False, {}),
    "native": (then(lambda p: torch.autograd.Variable(p.grad).data.mul_(3)), False, {}),
    "drops": (then(lambda p: setattr(p, "grad", None)), False, {}),
    "alias": (through_an_old_alias, False, {}),
    "bucket views": (backward, False, {"gradient_as_bucket_view": True})}


def gradients(model):
    assert all(type(p.grad) is torch.Tensor or p.grad is None for p in model.parameters())
    return {name: p.grad.cpu() for name, p in models.named(model) if p.grad is not None}


def sums_on_the_host(step, dtype=torch.float32):
    total = {}
    for rank in range(RANKS):
        model = Net().to(dtype)
        step(model, rank)
        for name, gradient in gradients(model).items():
            total[name] = total.get(name, 0) + gradient.float()
    return total


def check_script(device, step, is_early, dtype=torch.float32, count=None, **options):
    model = DistributedDataParallel(Net().to(device, dtype), bucket_cap_mb=1e-4, **options)
    run, found, calls = viaduct.join(model), [], []
    for _ in run.steps(2 if is_early else 5):       # until it has given up, and hashes no more
        model.zero_grad()
        step(model, run.rank)
        with simgpu.counted() as counts:
            run.average(count=count)
        found.append(gradients(model))
        calls.append(counts["collectives"])
    run.leave()
    assert (calls[1] == 1) == is_early and not counts["waits"]
    torch.testing.assert_close(found[1], {name: (total / (RANKS * (count or 1))).to(dtype) for
                                          name, total in sums_on_the_host(step, dtype).items()})
    # The first step of a process, as after a restart, has other buckets and no early sums.
    torch.testing.assert_close(found[1:], found[:-1], rtol=0, atol=0)
    return {name: value.tolist() for name, value in found[1].items()}


def check_scripts(device):
    make_small()
    found = []
    for name, (step, is_early, options) in SCRIPTS.items():
        print(name, flush=True)
        found.append(check_script(device, step, is_early, **options))
    return found


def test_early_sums_change_no_bit_whatever_a_script_does_with_its_gradients():
    first, *others = simgpu.ranks(RANKS, check_scripts)
    assert all(each == first for each in others)


def check_kept_views(device):
    make_small()
    model = DistributedDataParallel(Net().to(device), bucket_cap_mb=1e-4)
    run, buffers = viaduct.join(model), []
    for number, _ in enumerate(run.steps(7)):
        if number == 3:     # DDP lays its buckets out again after this step
            model._update_process_group(model.process_group)
        model.zero_grad()
        step = functools.partial(backward, number=number)
        step(model, run.rank)
        with simgpu.counted() as counts:
            run.average()
        torch.testing.assert_close(gradients(model), {
            name: total / RANKS for name, total in sums_on_the_host(step).items()})
        if number:
            assert counts["collectives"] == 1
            buffers.append(run._parts.weights._early._models[0]._plans[0].buffer)
    run.leave()
    assert len(set(map(id, buffers))) == 2


def test_kept_views_follow_new_gradients_and_new_buckets():
    simgpu.ranks(RANKS, check_kept_views)


@pytest.fixture(scope="module")
def forking_path():
    with forks.path(*runs.PRELOADED) as path:
        yield path


@pytest.mark.usefixtures("forked")
@pytest.mark.full
def test_a_kill_changes_no_bit_of_a_run_with_early_sums(workspace):
    found, ranks, top = [], (RANKS, 1), {"sync": {"between": {"mode": "local", "every": 3}}}
    for name, faults in ("calm", []), ("killed", ["a1:kill:3"]):
        found.append(runs.run(workspace / name, "early_job.py", ranks, top, kind="ddp", steps=6,
                              buffers=True, faults=faults))
        assert re.fullmatch("01+", (workspace / name / "hits-a0").read_text())
    runs.assert_same(*found)


def check_scaler(device):
    make_small()
    model = DistributedDataParallel(Net().to(device))
    optimizer, scaler = torch.optim.SGD(model.parameters(), 1), torch.amp.GradScaler("sim", 8)
    run = viaduct.join(model, state={"optimizer": optimizer, "scaler": scaler})
    for step in run.steps(3):
        value = torch.inf if (step, run.rank) == (1, 1) else run.rank
        scaler.scale(model(dict.fromkeys(("a", "b", "bias"), 0) | {"a": value})).backward()
        run.average()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    get_optimizer_state_dict(model, optimizer)      # makes a step that needs no average
    assert scaler.get_scale() == 4 and model.module.a.cpu().unique().tolist() == [-1]
    run.leave()


def test_all_ranks_skip_the_step_in_which_one_overflows():
    simgpu.ranks(2, check_scaler)


def check_native_writes(device):
    make_small()
    # Native code gets p.grad, or the parameter itself, or a gradient that the script has kept.
    for first, gradient_of in ((2, lambda p: p.grad), (0, torch.Tensor.grad.__get__),
                               (0, functools.cache(lambda p: p.grad))):
        model = DistributedDataParallel(Net().to(device))
        run = viaduct.join(model)
        for step in run.steps(3):
            model.zero_grad(set_to_none=False)
            backward(model, run.rank)
            if step >= first:
                torch.autograd.Variable(gradient_of(model.module.a)).data.zero_()
            run.average()
            assert nn.Parameter.grad is torch.Tensor.grad
            assert gradients(model)["a"].any() == (step < first)
        run.leave()


def test_a_native_write_counts_whenever_it_begins():
    simgpu.ranks(2, check_native_writes)


def check_a_late_hidden_write(device):
    make_small()
    model = DistributedDataParallel(Net().to(device))
    run = viaduct.join(model)
    for step in run.steps(3):
        model.zero_grad()
        backward(model, run.rank)
        if step == 2:
            torch.autograd.Variable(torch.Tensor.grad.__get__(model.module.a)).data[0, 1:2].add_(1)
        run.average()
    with pytest.raises(RuntimeError, match="native code has changed a gradient"):
        run.leave()


def test_a_write_that_the_mean_has_missed_is_refused():
    simgpu.ranks(2, check_a_late_hidden_write)


def check_hidden_uses(device):
    def unscale(net):
        scaler = torch.amp.GradScaler("sim", 8)
        scaler.scale(net.bias.detach())
        scaler.unscale_(torch.optim.SGD(net.parameters()))

    make_small()
    for use in (unscale, lambda net: dist.group.WORLD.allreduce([net.a.grad.data]).wait(),
                lambda net: dist.group.WORLD.allreduce([net.a.grad]).wait(),
                lambda net: nn.utils.clip_grad_norm_([net.bias, net.a], 1)):
        model = DistributedDataParallel(Net().to(device))
        run, found = viaduct.join(model), []
        for _ in run.steps(2):
            model.zero_grad()
            backward(model, run.rank)
            with simgpu.counted() as counts:
                use(model.module)
            run.average()
            found.append((gradients(model), counts["op:_foreach_norm"]))
        run.leave()
        torch.testing.assert_close(*found, rtol=0, atol=0)


def test_a_rank_may_unscale_or_clip_before_the_average():
    simgpu.ranks(2, check_hidden_uses)


def check_two_models(device):
    make_small()
    one, two = (DistributedDataParallel(Net().to(device)) for _ in range(2))
    run, mine = viaduct.join(one, state={"two": two}), Net()
    want = {name: total / RANKS for name, total in sums_on_the_host(backward).items()}
    backward(mine, run.rank)
    for step in run.steps(3):
        for model in one, two:
            model.zero_grad()
            backward(model, run.rank)
        with simgpu.counted() as counts:
            run.average(one)
            if step == 2:
                assert torch.equal(two.module.a.grad.cpu(), mine.a.grad)
            run.average(two)
        assert step == 0 or counts["collectives"] == 2 * step
        torch.testing.assert_close([gradients(one), gradients(two)], [want, want])
    run.leave()


def test_gradients_outside_only_stay_the_ranks_own():
    simgpu.ranks(RANKS, check_two_models)


def check_a_rank_without_a_pass(device):
    def uneven(model, rank):
        if rank:
            backward(model, rank)

    make_small()
    site.VOTE_WAIT = timedelta(milliseconds=50)
    model = DistributedDataParallel(Net().to(device))
    run, steps = viaduct.join(model), [backward, backward, uneven, backward]
    for at in run.steps(len(steps)):
        model.zero_grad()
        steps[at](model, run.rank)
        run.average(count=1 / RANKS)
        torch.testing.assert_close(gradients(model), sums_on_the_host(steps[at]))
    run.leave()


def test_a_rank_may_leave_out_its_backward_pass():
    simgpu.ranks(RANKS, check_a_rank_without_a_pass)


def test_guesses_end_when_they_only_cost_time():
    def after(*steps):
        guess = last_pass.Guess()
        for reports in steps:
            guess = last_pass.next_guess(guess, reports)
        return guess.last

    hit, miss = [(2, True)] * 2, [(2, True), (2, False)]
    assert after(*[miss] * 3, hit, miss, miss, [None] * 2, [(0, False)] * 2) == 2
    assert after(*[miss] * 4, hit) == after([(1, False), (2, False)], hit) == 0


def check_buffers(device):
    def values(rank):
        return {"count": torch.tensor(rank + 5), "flags": torch.arange(3) == rank,
                "turned": (torch.arange(6.0).view(2, 3) + rank).t(), "none": torch.zeros(0),
                "grown": torch.full((rank + 1,), rank)}

    make_small()
    rank, model, want = dist.get_rank(), Net().to(device), values(0)
    want["grown"] = values(rank)["grown"]
    for name, value in values(0).items():
        model.register_buffer(name, value.to(device))
    model.bias.data.fill_(rank + 1)
    torch.set_default_device(device)
    run = viaduct.join(model)
    assert model.bias.tolist() == [1] * 5
    for _ in run.steps(2):
        for name, value in values(rank).items():
            setattr(model, name, value)
        loss = model({"bias": rank})
        loss.backward()
        with simgpu.counted() as counts:
            run.average(loss=loss)
        torch.testing.assert_close(dict(model.named_buffers()), want, check_device=False)
    assert run.mean([rank, 1]) == [0.5, 1]
    assert not counts["waits"] and not transport_check.notices
    run.leave()


def test_buffers_and_the_loss_need_no_wait_and_the_default_device_may_be_the_gpu():
    simgpu.ranks(2, check_buffers)


def check_meshes(device):
    make_small()
    whole, rank = nn.Linear(50, 70), dist.get_rank()
    for shape, is_off in ((4,), False), ((2, 2), False), ((2, 2), True):
        mesh = init_device_mesh("sim", shape, mesh_dim_names=("a", "b")[:len(shape)])
        model, kept = fully_shard(copy.deepcopy(whole).to(device), mesh=mesh), {}
        parameters, ranks = dict(model.named_parameters()), site.Site(model)
        sums = Sums(ranks, parameters)
        given = {name: p.detach() * rank for name, p in parameters.items()}
        with mock.patch.dict("os.environ", VIADUCT_NCCL="off" if is_off else "auto"), \
                simgpu.counted() as counts:
            sums.collect_batches(given, 4, kept.__setitem__, parameters, align=128)
            linked = sums.deliver_batches(lambda batch, flat, kept=kept: flat.copy_(kept[batch]),
                                          parameters, 0.5, {}, align=128)
            inside = sums.average(given, 2, parameters)
        assert bool(counts["collectives"]) != is_off
        assert bool(counts["op:all_to_all"]) == (shape == (2, 2) and not is_off)
        for name, p in parameters.items():
            want = p.detach().to_local().cpu() * 2 * (rank if shape == (4,) else rank % 2 + 1)
            for found in linked, inside:
                torch.testing.assert_close(found[name].to_local().cpu(), want)
        ranks.close()


def test_shards_reach_the_link_and_only_partial_replicas_need_an_all_to_all():
    simgpu.ranks(4, check_meshes)


def costs(device, size):
    """Of run.average(), and of the way to the link and back."""
    transport_check.MESSAGE_ELEMENTS, site.VOTE_WAIT = 64, timedelta(minutes=5)
    simgpu.switch(stored_bytes=4096 * 4)
    model = llama.model(size, device)
    model = DistributedDataParallel(model) if size == "1B" else fully_shard(model)
    run = viaduct.join(model)
    for _ in run.steps(2):
        if size == "1B":
            model.zero_grad()
            model().backward()
        else:
            for p in model.parameters():
                p.grad = p.detach()
        with simgpu.counted() as average:
            run.average()
    sums, values = run._parts.group.sums, {name: p.grad for name, p in models.named(model)}
    assert all(map(sums.may_use, (transport_check.reduce_scatter, transport_check.all_gather)))
    torch.sim.reset_peak_memory_stats()
    with simgpu.counted() as link:
        sums.collect_batches(values, 8, lambda *_: None, values, align=128)
        sums.deliver_batches(lambda *_: None, values, 1 / 8, values, align=128)
    return average, link, torch.sim.max_memory_allocated() - torch.sim.memory_allocated()


@pytest.mark.parametrize(("size", "large_gradients", "in_average", "for_link"), [
    ("1B", 114, 70, 500), pytest.param("8B", 0, 0, 3000, marks=pytest.mark.full)])
def test_a_large_model_takes_few_kernels_no_wait_and_little_memory(size, large_gradients,
                                                                   in_average, for_link):
    """The copy out of DDP's buckets is one call, of which PyTorch makes 59 kernels."""
    for average, link, extra_bytes in simgpu.ranks(2, costs, size):
        assert average["op:sum"] <= large_gradients
        assert average["kernels"] - average["op:sum"] + average["collectives"] <= in_average
        assert link["kernels"] + link["collectives"] <= for_link
        assert not average["waits"] and not link["waits"] and extra_bytes < 500e6
