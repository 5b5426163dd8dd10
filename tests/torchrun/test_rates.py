"""A resume with another learning rate gets a notice if, and only if, the old rate still holds."""
import copy
import json
import re
import sys
from pathlib import Path

import harness
import pytest
import torch
from loop import forks
from torch.optim import lr_scheduler
from torchrun.runs import World

from viaduct.torchrun.saving import rate_hooks, rates

SCRIPT = Path(__file__).with_name("scripts") / "rates.py"
SCHEDULES = {
    "constant": lambda _optimizer, _rate: None,
    "warmup": lambda optimizer, _: lr_scheduler.LambdaLR(optimizer, lambda n: (n + 1) / 100),
    "drop at the save": lambda optimizer, _: lr_scheduler.StepLR(optimizer, 5, 0.11),
    "cosine": lambda optimizer, _: lr_scheduler.CosineAnnealingLR(optimizer, 20)}


class Loop:
    """The starts of a program, each with four steps, and the label of their copies."""

    def __init__(self, monkeypatch, schedule="constant"):
        self._patch, self._schedule = monkeypatch, SCHEDULES.get(schedule, schedule)
        self._label, self._save, self.step = {}, None, 0

    def start(self, rate, built=None, loads=True, after_load=None, each_step=None):
        """Returns the notices. built: the rate of the optimizer, if that is not the argument."""
        told, saved = [], self._label

        def exchange(now=None):
            self._label = json.loads(json.dumps(now or self._label))
            return saved

        self._patch.setattr(sys, "argv", ["train.py", f"--lr={rate}"])
        watch = rate_hooks.Watch(exchange, lambda _kind, text: told.append(text))
        optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)], built or rate)
        watch.after_new_group(optimizer)
        scheduler = self._schedule(optimizer, rate)
        watch.load(torch.optim.SGD.load_state_dict, optimizer, optimizer.state_dict())
        if self._save and loads:
            watch.load(torch.optim.SGD.load_state_dict, optimizer, self._save[0])
            if scheduler:
                scheduler.load_state_dict(self._save[1])
        if after_load:
            after_load(optimizer, scheduler, rate)
        for _ in range(4):
            self.step += 1
            if each_step:
                optimizer.param_groups[0]["lr"] = each_step(self.step, rate, optimizer)
            watch.before_step(optimizer)
            optimizer.step()
            if scheduler:
                scheduler.step()
        self._save = copy.deepcopy((optimizer.state_dict(), scheduler and scheduler.state_dict()))
        self.rate = optimizer.param_groups[0]["lr"]
        return told


def manual(name):
    """The code of the manual that defines this name."""
    page = (harness.ROOT / "docs/guide/operate.md").read_text()
    code, = (each for each in re.findall(r"```python\n(.*?)```", page, re.DOTALL)
             if re.search(rf"^(def|class) {name}\(", each, re.MULTILINE))
    return code


def set_rate(optimizer, scheduler, rate):
    exec(manual("set_rate"), found := {})
    found["set_rate"](optimizer, scheduler, rate)


@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("rate", [0.001, 0.009, 0.1])
def test_a_loop_that_keeps_the_old_rate(monkeypatch, schedule, rate):
    loop = Loop(monkeypatch, schedule)
    assert not loop.start(0.01)
    for _ in "resume", "restart":
        notice, = loop.start(rate)
        assert f"the learning rate has changed from 0.01 to {rate}, but" in notice
    assert not loop.start(0.01)


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_the_function_of_the_manual(monkeypatch, schedule):
    loop, oracle = Loop(monkeypatch, schedule), Loop(monkeypatch, schedule)
    for rate in 0.01, 0.001, 0.001:
        assert not loop.start(rate, after_load=set_rate) and not oracle.start(0.001)
    assert loop.rate == pytest.approx(oracle.rate)
    assert "from 0.001 to 0.01" in loop.start(0.01)[0]


@pytest.mark.parametrize("rate", [0.001, 0.009, 0.01])
@pytest.mark.parametrize("habit", [
    {"loads": False}, {"each_step": lambda step, rate, _: rate * step / 100},
    {"each_step": lambda _step, rate, _: rate}, {"built": 0.01, "after_load": set_rate},
    {"built": 0.01, "each_step": lambda _step, rate, _: rate}])
def test_a_rate_that_takes_effect_gets_no_notice(monkeypatch, habit, rate):
    loop = Loop(monkeypatch)
    assert not [*loop.start(0.01, **habit), *loop.start(rate, **habit), *loop.start(rate, **habit)]


def test_a_rate_that_the_program_lowers_is_no_change(monkeypatch):
    loop, decay = Loop(monkeypatch), lambda _step, _rate, own: own.param_groups[0]["lr"] * 0.9
    assert not [*loop.start(0.01, each_step=decay), *loop.start(0.01, each_step=decay)]
    assert not loop.start(0.01, built=loop.rate)    # as if it read the rate from its save


def test_a_scheduler_that_undoes_the_programs_change(monkeypatch):
    loop = Loop(monkeypatch, "warmup")
    loop.start(0.01)
    assert loop.start(0.001, after_load=lambda own, *_: own.param_groups[0].update(lr=5e-5))


@pytest.mark.parametrize("schedule", [
    "constant", lambda optimizer, rate: lr_scheduler.OneCycleLR(optimizer, rate, 100)])
def test_an_argument_that_does_not_reach_the_optimizer(monkeypatch, schedule):
    loop = Loop(monkeypatch, schedule)
    assert not loop.start(0.01, built=0.01)
    assert "the argument lr has changed from 0.01 to 0.001" in loop.start(0.001, built=0.01)[0]


def test_each_optimizer_is_compared_with_its_own_rate():
    first, second, changed = (rates.Built("Adam", [each]) for each in (0.1, 0.2, 0.3))
    assert rates.earlier([first, second], changed, [changed, second]) == first
    assert rates.earlier([first, second], changed, [first, changed]) == second
    assert rates.earlier([first, second], second, [second]) is None     # a later stage


def test_the_names_of_arguments():
    line = "--lr 1 --g-learning-rate=2 +opt.lr=3 --clr=4 lr 5 --lr_decay=6 --a_lr=nan --b_lr --c_lr"
    assert rates.arguments_in(line.split()) == {"lr": 1, "g-learning-rate": 2, "opt.lr": 3}


def last_rate(world):
    return float(re.findall(r"^RATE (.*)", world.output("a"), re.MULTILINE)[-1])


@pytest.mark.parametrize(("kind", "module", "name"), [
    ("trainer", "transformers.trainer", "NewRate"),
    pytest.param("lightning", "lightning", "NewLightningRate", marks=pytest.mark.full)])
def test_a_framework_and_the_callback_of_the_manual(workspace, kind, module, name):
    """The schedule halves the rate after step 2."""
    (callback := workspace / "callback.py").write_text(manual("set_rate") + manual(name))
    with forks.python(module) as python:
        world = World(workspace, SCRIPT, kind, "--steps=4", "--rate=0.01", saves="out",
                      ranks=(1, 1) if harness.FULL else [1], forking=python,
                      resume_args=["--resume", "out/checkpoint-*"])
        world.completed()
        world.completed("--resume", f"worker.args=[{kind}, --steps=8, --rate=0.001]")
        notice, = world.notices("saved_value_counts")
        assert "from 0.01 to 0.001" in notice and "trains with 0.005." in notice
        assert last_rate(world) == 0.005
        world.completed("--resume", "--from", 4,
                        f"worker.args=[{kind}, --steps=8, --rate=0.001, --callback={callback}]")
    assert last_rate(world) == 0.0005 and len(world.notices("saved_value_counts")) == 1
