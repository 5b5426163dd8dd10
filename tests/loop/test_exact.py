"""Under default settings, an own loop gives the right weights or stops with nothing lost."""
import contextlib

import harness
import pytest
import torch
import torch.distributed as dist
import torch.distributed.nn
from loop import own_runs
from mesh_ranks import Ranks
from torch import nn
from torch.optim import lr_scheduler

import viaduct
from viaduct.errors import ViaductError
from viaduct.loop.checks import site_only
from viaduct.loop.checks.carried import Source
from viaduct.loop.sync.sites import drift

SCRIPT = """\
import torch
import os, pathlib, viaduct; os.chdir(os.path.dirname(__file__))
class Net(torch.nn.Linear):
    def forward(self, x):
        {forward}
        return super().forward(x)
def train(step):
    model(torch.randn(4, 2)).square().mean().backward()
    run.average()
    optimizer.step()
    optimizer.zero_grad()
    if step == {kill} and not os.path.exists("killed"):
        pathlib.Path("killed").touch()
        os.kill(os.getpid(), 9)
model = Net(2, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run = viaduct.join(model, state={{"optimizer": optimizer}})
{loops}
run.leave()
"""


def spec_of(folder, loops, kill=-1, forward="pass", ranks=(1,), **top):
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(SCRIPT.format(loops=loops, kill=kill, forward=forward))
    return own_runs.write_spec(folder, folder / "train.py", ranks=ranks, **top)


def stopped_by(kind, spec):
    text = own_runs.failed(spec)
    assert f"accept: [{kind}]" in text, text
    return text


def test_a_scheduler_outside_the_state_survives_a_kill(workspace, forked):
    loops = """\
schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 6)
for step in run.steps(6):
    train(step)
    schedule.step()
assert optimizer.param_groups[0]["lr"] == 0"""
    calm = own_runs.completed(spec_of(workspace / "calm", loops))
    killed = own_runs.completed(spec_of(workspace, loops, kill=3))
    assert (workspace / "killed").exists() and killed["weights_sha256"] == calm["weights_sha256"]
    assert {each["kind"] for each in calm["notices"] + killed["notices"]} == {"samples_not_counted"}


def test_only_schedulers_of_the_runs_optimizers_are_named_and_each_once():
    model = nn.Linear(1, 1)
    optimizer, other = (torch.optim.SGD(each.parameters(), 1) for each in (model, nn.Linear(1, 1)))
    parts = [lr_scheduler.StepLR(optimizer, 1), lr_scheduler.StepLR(optimizer, 2)]
    held = {"both": lr_scheduler.ChainedScheduler(parts), "other": lr_scheduler.StepLR(other, 1),
            "plateau": lr_scheduler.ReduceLROnPlateau(optimizer)}
    named = lr_scheduler.StepLR(optimizer, 3)
    run = viaduct.join(model, state={"optimizer": optimizer, "named": [named]})
    next(run.steps(1))
    run.leave()
    assert list(run.state.values())[2:] == [held["both"], held["plateau"]]


def test_a_scheduler_that_cannot_be_saved_is_refused_by_its_own_name():
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 1)
    warmup = lr_scheduler.StepLR(optimizer, 1)
    warmup.settings = object()
    run = viaduct.join(model, state={"optimizer": optimizer})
    with pytest.raises(ViaductError, match="scheduler 'warmup'.*cannot save 'warmup/settings'"):
        next(run.steps(1))
    del warmup.settings
    run.leave()


def test_a_restart_stops_for_a_scheduler_that_it_cannot_restore(workspace, forked):
    loops = """\
for step in run.steps(1):
    train(-2)
later = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 99)
for step in run.steps(99):
    train(step)
    later.step()"""
    assert "'later' is at its first step again" in stopped_by(
        "state_not_restored", spec_of(workspace, loops, kill=3))
    assert list(workspace.glob("run/ckpt/a/step-*"))


def test_a_rate_from_a_counter_stops_the_run_at_once(workspace, forked):
    loops = """\
done = 0
for step in run.steps(99):
    optimizer.param_groups[0]["lr"] = 0.1 / (1 + done)
    train(step)
    done += 1"""
    assert "the counter 'done'" in stopped_by("state_not_restored", spec_of(workspace, loops))


@pytest.mark.parametrize(("start", "body", "is_wrong"), [
    ("n = 0", "lr = rate(n)\n for g in o.param_groups: g['lr'] = lr", True),
    ("n = 0", "sched.adjust_learning_rate(o, n / 9)", True),
    ("n = 0", "lr_scheduler.step_update(n)", True),
    ("n = 0", "adjust_lr(o, epoch + i / 9)", True),
    ("n = 0", "lr = 0.1 * min(1, math.sqrt(n))\n o.param_groups[0]['lr'] = lr", True),
    ("n = 0", "cosine_scheduler.step(i / 9)", True),
    ("n = 0", "val = validate(model, log_at=i)\n scheduler.step(val)", False),
    ("n = 0", "val = validate(model, i)\n adjust_lr(o, val)", False),
    ("n = 0", "scheduler.step(total / (i + 1))", False),
    ("n = 0", "self.scheduler.step(total / n)", False),
    ("n = 0", "k = 9 * epoch + i\n for i, g in enumerate(o.param_groups): g['lr'] = lrs[k]", True),
    ("n = 0", "i = 9 * epoch + i\n o.param_groups[0]['lr'] = rate(i)", True),
    ("n = 0", "for i, g in enumerate(o.param_groups):\n  g['lr'] = rates[i] / run.step", False),
    ("n = 0", "i = run.step\n o.param_groups[0]['lr'] = rate(i)", False),
    ("first = run.step", "o.param_groups[0]['lr'] = rate(first + i)", False),
    ("n = run.step", "o.param_groups[0]['lr'] = rate(n)", False),
    ("n = first", "o.param_groups[0]['lr'] = rate(n)", False),
    ("n = 0", "n = 0\n o.param_groups[0]['lr'] = rate(n)", False),
    ("n = 0", "if i == 0 or n % 4 == 0: adjust_lr(o, epoch)", False),
    ("n = 0", "lr = n\n lr = rate(run.step)\n o.param_groups[0]['lr'] = lr", False),
    ("n = 0; decays = False", "adjust_lr(o, rate(n) if decays else 1)", False),
    ("n = 0", "shown['lr'] = rate(n); scheduler.step()", False)])
def test_only_a_counter_that_reaches_the_rate_counts(start, body, is_wrong):
    source = Source(f"{start}\nfor i, x in enumerate(loader):\n {body}\n n += 1")
    (loop,) = source.loops_at(2)
    optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters(), lr=1)
    variables = {"decays": False, "scheduler": lr_scheduler.ReduceLROnPlateau(optimizer),
                 "cosine_scheduler": lr_scheduler.CosineAnnealingWarmRestarts(optimizer, 9)}
    assert any(source.sets_rate(name, loop, variables) for name in "ni") is is_wrong


def test_a_restart_does_not_save_untrained_weights_between_two_loops(workspace, forked):
    loops = """\
for step in run.steps(2):
    train(-2)
best = model.state_dict()
torch.save({"step": run.step,
            "model": model.state_dict()}, "first.pt")
pathlib.Path("sum").write_text(str(model.weight.sum().item()))
for step in run.steps(4):
    train(step)"""
    spec = spec_of(workspace, loops, kill=2)
    assert "line 22 of" in own_runs.failed(spec)
    saved = torch.load(workspace / "first.pt")["model"]["weight"]
    assert str(saved.sum().item()) == (workspace / "sum").read_text()
    script = workspace / "train.py"
    script.write_text(script.read_text().replace("torch.save(", "print("))
    assert own_runs.completed(spec, "--resume")["steps"] == 6
    assert harness.events(workspace / "run", "resumed")[-1]["step"] == 4


def test_sites_with_other_rates_stop_the_run(workspace, forked):
    loops = """\
for step in run.steps(99):
    optimizer.param_groups[0]["lr"] = 0.1 * (1 + run.rank)
    train(step)"""
    assert "0.1 at site a and 0.2 at site b" in stopped_by(
        "rates_differ", spec_of(workspace, loops, ranks=(1, 1)))


def test_each_setting_of_the_optimizers_is_compared():
    def differs(**other):
        groups = [{"lr": torch.tensor(0.1), "momentum": torch.ones(2), "eps": print},
                  {"lr": 0.01, "betas": (0.9, 0.999), "d": 1.0}]
        return drift.other_settings({"a": drift.settings_of(groups), "b": drift.settings_of(
            [{**groups[1], **other}, groups[0]])}, 1)

    assert not differs(lr=0.01001, d=2.0, eps=1e-8)
    assert "the learning rate is 0.01 at site a and 0.02 at site b" in differs(lr=0.02)
    assert "betas[1] is 0.999 at site a and 0.995 at site b" in differs(betas=[0.9, 0.995])


def test_seeds_by_the_rank_of_a_site_stop_the_run(workspace, forked):
    loops = """\
torch.manual_seed(7 + int(os.environ["RANK"]))
{}
for step in run.steps(2):
    model(torch.ones(2) * run.rank).sum().backward()
    run.average()"""
    assert "train.py:18" in stopped_by(
        "seeds_repeat", spec_of(workspace, loops.format(""), ranks=(1, 1)))
    own_runs.completed(
        spec_of(workspace / "alike", loops.format("torch.manual_seed(7)"), ranks=(1, 1)))


def test_a_loss_over_the_ranks_of_one_site_stops_the_run(workspace, forked):
    forward = "if torch.distributed.is_initialized(): torch.distributed.all_gather([x], x)"
    spec = spec_of(workspace, "for step in run.steps(99): train(step)", forward=forward,
                   ranks=(1, 1))
    assert "train.py:5" in stopped_by("loss_spans_site", spec)


def notices_of_calls():
    class Summed(torch.autograd.Function):
        forward = staticmethod(lambda _, x: x.clone())

        @staticmethod
        def backward(_, gradient):
            dist.all_reduce(gradient := gradient.clone())
            return gradient

    def forward(call):
        return call(torch.ones(2, requires_grad=True) * 2)

    kinds, watch = [], site_only.watch()
    for call in (lambda x: dist.all_reduce(x.detach().clone()),
                 lambda x: dist.all_gather(list(torch.zeros(2, 1)), x.detach()[:1]),
                 lambda x: dist.all_gather_object([None, None], x.tolist()),
                 lambda x: dist.all_gather(list(torch.zeros(2, 2)), x.detach()),
                 lambda x: dist.all_reduce(x),
                 lambda x: torch.distributed.nn.all_reduce(x),
                 lambda x: Summed.apply(x).sum().backward()):
        watch.boundary((0, 1), lambda *_: None)
        watch.judges_model = True
        forward(call)
        watch.boundary((), lambda kind, _: kinds.append(kind))
    return [kind for kind in kinds if "spans" in kind]


def test_a_collective_for_a_log_only_informs(tmp_path):
    with contextlib.closing(Ranks(2, tmp_path)) as two:
        assert two(notices_of_calls)[0] == 3 * ["collective_spans_site"] + 4 * ["loss_spans_site"]


class Exchanging(nn.Linear):
    def __init__(self, way):
        super().__init__(2, 2)
        self.way = way

    def forward(self, x):
        if self.way == "send":
            (dist.recv if dist.get_rank() else dist.send)(x, 1 - dist.get_rank())
        elif self.way == "reduce":
            dist.all_reduce(x)
        return super().forward(x)


def first_step(way, seeds_differ, has_mesh):
    torch.manual_seed(seeds_differ * dist.get_rank())
    model, send = Exchanging(way), dist.ProcessGroup.send
    run = viaduct.join(model, data_mesh=dist.group.WORLD if has_mesh else None)
    try:
        for _ in run.steps(1):
            loss = model(torch.ones(2)).sum()
            dist.all_reduce(loss.detach().clone())      # for a log
            loss.backward()
            run.average()
    except ValueError as why:
        return str(why)
    finally:
        assert dist.ProcessGroup.send is send
    run.leave()
    return ""


def test_a_model_that_is_split_by_hand_needs_a_data_mesh(tmp_path):
    with contextlib.closing(Ranks(2, tmp_path)) as two:
        for case in (("none", True, False), ("reduce", False, False), ("send", True, True)):
            assert two(first_step, *case) == ["", ""]
        for case in (("send", False, False), ("reduce", True, False)):
            assert all("would be averaged" in text for text in two(first_step, *case))
