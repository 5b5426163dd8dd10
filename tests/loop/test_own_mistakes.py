"""What a script's own loop may do, and which mistakes are refused with the way out."""
import itertools
import random

import harness
import numpy
import own_runs
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import viaduct
from viaduct.common.local_steps.outer import Outer
from viaduct.common.settings import LocalSteps
from viaduct.loop import seeds

DATA = TensorDataset(torch.arange(24.0).view(12, 2) / 24)
SCRIPT = """\
import torch, os, signal, viaduct
from pathlib import Path
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(2, 2), {layer})
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
run = viaduct.join(model, state={{"optimizer": optimizer}})
torch.manual_seed({seed})
for step in run.steps(6):
    model(torch.randn(4, 2)).square().mean().backward()
    run.average()
    optimizer.step()
    {last}
run.leave()
"""


@pytest.fixture
def joined():
    model = nn.Linear(2, 1)
    optimizer = torch.optim.Adam(model.parameters())
    run = viaduct.join(model, state={"optimizer": optimizer})
    yield model, optimizer, run
    run.leave()


def backward(model, x=None):
    model(torch.ones(2) if x is None else x).sum().backward()


def test_a_step_needs_an_average(joined):
    model, optimizer, run = joined
    with pytest.raises(RuntimeError, match="step 1 ended without run.average"):
        for _ in run.steps(2):
            backward(model)
    with pytest.raises(RuntimeError, match="Adam.step.. used a gradient of 'weight'"):
        optimizer.step()


def test_a_backward_pass_behind_the_average_is_refused(joined):
    model, optimizer, run = joined
    next(run.steps(1))
    backward(model)
    run.average()
    backward(model)
    with pytest.raises(RuntimeError, match="that only this rank has"):
        optimizer.step()


def test_a_closure_may_average_and_an_input_may_be_optimized():
    model, point = nn.Linear(2, 1), torch.ones(2, requires_grad=True)
    optimizer = torch.optim.LBFGS(model.parameters(), max_iter=5)
    run = viaduct.join(model, state={"optimizer": optimizer})

    def closure():
        optimizer.zero_grad()
        loss = (model(torch.ones(2)) - 3).square().sum()
        loss.backward()
        run.average()
        return run.mean(loss)

    for _ in run.steps(2):
        point.square().sum().backward()
        torch.optim.SGD([point]).step()
        optimizer.step(closure)
    run.leave()
    assert (run.step, model(torch.ones(2)).item()) == (2, pytest.approx(3, abs=1e-3))


def test_models_and_optimizers_must_be_named(joined):
    model, _, run = joined
    critic, steps = nn.Linear(2, 1), run.steps(2)
    next(steps)
    backward(model), backward(critic), run.average()
    with pytest.raises(RuntimeError, match="each site would train its own"):
        torch.optim.SGD(critic.parameters()).step()
    torch.optim.RMSprop(model.parameters()).step()
    with pytest.raises(RuntimeError, match="the state of RMSprop would be lost"):
        next(steps)


def test_a_schedule_that_no_variable_holds_is_noticed(joined):
    model, optimizer, run = joined
    torch.optim.lr_scheduler.StepLR(optimizer, 1)
    with pytest.warns(UserWarning, match="a schedule that is not in the run's state"):
        for _ in run.steps(2):
            backward(model), run.average(), optimizer.step()


def test_batches_need_one_of_the_runs_loops(joined):
    _, _, run = joined
    loader = run.loader(DATA, 4)
    with pytest.raises(RuntimeError, match="only inside"):
        next(iter(loader))
    with pytest.raises(RuntimeError, match="outside a step"):
        run.average()
    with pytest.raises(RuntimeError, match="this is its second"):
        for _ in run.epochs(1):
            list(loader), list(loader)


def test_batches_that_the_script_holds_back_are_noticed(joined):
    model, _, run = joined
    batches = itertools.cycle(run.loader(DATA, 4))
    with pytest.warns(UserWarning, match="itertools.cycle"):
        for _ in run.steps(4):
            backward(model, *next(batches)), run.average()


def train(model, run, batch=None):
    backward(model, batch and batch[0])
    run.average()


def test_an_iterator_cannot_outlive_its_epoch(joined):
    model, _, run = joined
    batches = iter(run.loader(DATA, 4))
    with pytest.raises(RuntimeError, match="an iterator of an earlier one"):
        for _ in run.epochs(2):
            train(model, run, next(batches))


def test_an_epoch_that_is_left_early_is_noticed(joined):
    model, _, run = joined
    loader = run.loader(DATA, 4)
    with pytest.warns(UserWarning, match="leaves an epoch before its batches end"):
        for _ in run.epochs(2):
            for _, batch in zip(range(2), loader):
                train(model, run, batch)


def test_the_loader_that_is_asked_first_makes_the_boundaries(joined, monkeypatch):
    model, _, run = joined
    labelled, unlabelled, seen = run.loader(DATA, 4), run.loader(DATA, 4), []
    boundary = run._steps.boundary
    monkeypatch.setattr(run._steps, "boundary", lambda: (
        seen.append((labelled.position, unlabelled.position)), boundary()))
    for _ in run.epochs(1):
        others = iter(unlabelled)
        for batch in labelled:
            next(others), train(model, run, batch)
    assert seen == [(0, 0), (1, 1), (2, 2)]


def test_an_own_loader_must_be_named(joined):
    _, _, run = joined
    with pytest.raises(RuntimeError, match="would read this loader from its start"):
        for _ in run.epochs(1):
            next(run.batches(torch.utils.data.DataLoader(DATA)))


def test_a_second_phase_may_follow_a_break(joined):
    model, _, run = joined
    for step in run.steps():
        train(model, run)
        if step == 4:
            break
    assert run._parts.position.describe(final=True)["at"] == 5
    loader = run.loader(DATA, 4)
    for _ in run.epochs(1):
        for batch in loader:
            train(model, run, batch)
    assert run.step == 8


def test_an_optimizer_may_call_its_base_class():
    class Clamped(torch.optim.SGD):
        def step(self):
            super().step()

    model = nn.Linear(2, 1)
    torch.optim.SGD(model.parameters())
    optimizer, before = Clamped(model.parameters(), lr=1), model.bias.item()
    run = viaduct.join(model, state={"optimizer": optimizer})
    for _ in run.steps(2):
        train(model, run), optimizer.step(), optimizer.zero_grad()
    run.leave()
    assert model.bias.item() == pytest.approx(before - 2)


def test_a_layer_that_is_frozen_later_comes_to_rest():
    weight = nn.Parameter(torch.zeros(1))
    outer = Outer(LocalSteps(10, 0, 0.7, 0.6), {"weight": weight})
    outer.track(["weight"])
    outer.apply({"weight": torch.ones(1)}, last=False)
    moved = weight.requires_grad_(False).item()
    outer.apply(outer.changes(), last=False)
    assert weight.item() == moved < 0


def test_unseeded_ranks_agree_before_the_join_and_differ_after_it(monkeypatch):
    monkeypatch.setattr(seeds, "_given", None)
    drawn = []
    for rank in (0, 1):
        torch.manual_seed(2**40 + rank)
        seeds.seed_alike(1)
        before = torch.rand(1).item(), random.random(), numpy.random.rand()
        seeds.seed_apart(rank)
        drawn.append((*before, torch.rand(1).item(), random.random(), numpy.random.rand()))
    assert [a == b for a, b in zip(*drawn)] == [True] * 3 + [False] * 3


def test_a_count_divides_the_sum(joined):
    model, _, run = joined
    next(run.steps(1))
    backward(model, torch.ones(5, 2))
    run.average(count=5)
    assert model.weight.grad.tolist() == [[1, 1]]


def test_pytorch_is_as_before_after_leave(joined):
    model, optimizer, run = joined
    run.leave()
    before = model.bias.item()
    backward(model), optimizer.step()
    assert model.bias.item() < before


def spec_with(folder, layer="", seed="run.rank", last="optimizer.zero_grad()", **top):
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(SCRIPT.format(layer=layer, seed=seed, last=last))
    return own_runs.write_spec(folder, folder / "train.py", **top)


@pytest.mark.parametrize(("mistake", "words"), [
    ({"seed": "int(os.environ['RANK'])"}, "follows from RANK or get_rank(), which begin at 0"),
    ({"seed": "0"}, "seeds by run.rank and run.world_size. Or run the "
     "unchanged script with `parallel: torchrun`. (train.py:10)"),
    ({"layer": "torch.nn.SyncBatchNorm(2)"}, "'1' is a SyncBatchNorm"),
    ({"last": "if run.rank and step == 2: break"}, "site b calls run.leave() in step 4"),
    ({"train": {"steps": 9}, "ranks": [1]}, "steps of the spec is 9, but the script trains 6"),
])
def test_a_run_refuses(workspace, forked, mistake, words):
    assert words in own_runs.failed(spec_with(workspace, **mistake))


def test_a_spec_without_the_mode_is_refused(workspace):
    result = own_runs.run(spec_with(workspace, parallel=None, ranks=[1]))
    assert result.returncode == 2 and "a Python program needs" in result.stderr, result.stderr


def test_gradients_that_are_never_zeroed_survive_a_kill(workspace, forked):
    token = workspace / "killed"
    last = (f"if step == 4 and not Path('{token}').exists(): "
            f"Path('{token}').touch(); os.kill(os.getpid(), signal.SIGKILL)")
    killed = own_runs.completed(spec_with(workspace / "killed-run", last=last, ranks=[1]))
    assert harness.events(workspace / "killed-run/run", "dead")
    calm = own_runs.completed(spec_with(workspace / "calm", last=last, ranks=[1]))
    assert killed["weights_sha256"] == calm["weights_sha256"]
    assert calm["ledger"] is None
