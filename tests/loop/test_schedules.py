"""Schedules end with the samples; sites with their own batches; wrapped and renewed loaders."""
import contextlib
import itertools
import json
import math
import pickle
import warnings

import own_runs
import pytest
import torch
from torch.optim import lr_scheduler as lr
from torch.utils.data import DataLoader

import viaduct
from viaduct.loop.checks import step_limit

DATA = torch.ones(120, 1)
WHOLE = {"passes": 2, "missing": 0, "duplicated": 0}


class Alone:
    """One rank in this process, whose spec has `away` more. `told` gets the notices."""

    def __init__(self, away, data=DATA):
        self.model = torch.nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0, momentum=0.5)
        self.run = viaduct.join(self.model, state={"optimizer": self.optimizer})
        self.run._parts.group._planned = {"": 1, "b": away} if away else {}
        self.loader, self.rates, self.told = self.run.loader(data, 2), [], ""

    def step(self, x):
        (0 * self.model(x)).sum().backward()
        self.run.average()
        self.optimizer.step()
        self.rates.append(self.optimizer.param_groups[0]["lr"])

    def train(self, schedule, limit=None, parts=1):
        self.run.state["schedule"] = schedule
        for _ in self.run.epochs(3):
            for index, x in self.loader.enumerate():
                if (index + 1) % parts == 0:
                    self.step(x)
                    schedule.step()
                steps = len(self.rates)
                if limit and steps >= limit:
                    return

    @property
    def missing(self):
        return self.run._parts.loaders.summary(0)["ledger"]["missing"]


@contextlib.contextmanager
def alone(*args):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        job = Alone(*args)
        yield job
        job.run.leave()
    job.told = " ".join(str(each.message) for each in caught)


SCHEDULES = {       # from the optimizer, and a function that gives the steps of an epoch
    "one cycle": lambda o, n: lr.OneCycleLR(o, 1.0, epochs=3, steps_per_epoch=n()),
    "warm-up": lambda o, n: lr.SequentialLR(
        o, [lr.LinearLR(o, total_iters=4), lr.CosineAnnealingLR(o, 3 * n() - 4)], [4]),
    "chained": lambda o, n: lr.ChainedScheduler([lr.LinearLR(o), lr.PolynomialLR(o, 3 * n())]),
    "asks each time": lambda o, n: lr.LambdaLR(o, lambda step: 1 - step / (3 * n())),
    "restarts": lambda o, n: lr.CosineAnnealingWarmRestarts(o, n()),
    "stairs": lambda o, n: lr.MultiStepLR(o, [n(), 2 * n()])}


@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.parametrize("name", SCHEDULES)
def test_a_third_of_the_ranks_takes_three_steps_with_each_planned_rate(name, parts):
    with alone(0, DATA[:40]) as planned:
        planned.train(SCHEDULES[name](planned.optimizer, lambda: 20 // parts), parts=parts)
    with alone(2) as job:
        job.train(SCHEDULES[name](job.optimizer, lambda: len(job.loader) // parts), parts=parts)
    assert len(job.rates) == 3 * len(planned.rates)
    assert job.rates[9::3] == planned.rates[3:]
    assert job.rates[-1] == planned.rates[-1]
    assert job.told == planned.told == ""


def test_a_schedule_that_the_script_has_sized_by_hand_follows_too():
    with alone(1) as job:
        job.train(lr.LambdaLR(job.optimizer, lambda step, each=120 // 4: 1 - step / each / 3))
    assert (job.rates[-1], job.told) == (pytest.approx(1 / 90), "")


def test_a_schedule_by_epochs_stays_and_one_that_follows_can_be_saved():
    with alone(1) as job:
        slow, quick = job.run.state["schedules"] = [
            lr.StepLR(job.optimizer, 1), lr.CosineAnnealingLR(job.optimizer, 3 * len(job.loader))]
        keys = quick.state_dict().keys()
        for _ in job.run.epochs(3):
            for x in job.loader:
                job.step(x), quick.step()
            slow.step()
            assert type(pickle.loads(pickle.dumps(quick))) is lr.CosineAnnealingLR
    assert (slow.last_epoch, quick.last_epoch, quick.state_dict().keys()) == (3, 90, keys)


@pytest.mark.parametrize("way", ["next", "zip", "break"])
@pytest.mark.parametrize(("away", "fewer"), [(0, 0), (0, 1), (1, 0), (1, 5)])
def test_an_epoch_that_counts_to_an_outdated_length_is_named(away, fewer, way):
    with alone(away) as job:
        count = len(job.loader) - fewer
        for _ in job.run.epochs(2):
            if way == "zip":
                for x, _ in zip(job.loader, range(count)):
                    job.step(x)
                job.run.mean(1.0)
                continue
            batches = iter(job.loader)
            for _ in range(count):
                job.step(next(batches))
            if way == "break":
                break
    assert ("has left an epoch" in job.told) == ((away, fewer) == (1, 0) and way != "break")


def test_asking_for_a_length_changes_no_count():
    with alone(0) as job:
        for _ in job.run.steps(1):
            job.step(DATA)
            assert len(list(zip(range(5), job.loader))) == 5
            before = job.loader.feed.book.state()
            assert (len(job.loader), job.loader.feed.book.state()) == (60, before)


def test_a_progress_that_is_only_shown_hides_no_negative_rate():
    with alone(1) as job:
        for _ in job.run.epochs(3):
            for x in job.loader:
                assert 0 <= job.run.progress <= 1
                job.optimizer.param_groups[0]["lr"] = 1 - job.run.step / 90
                job.step(x)
    assert "from run.progress" in job.told


@pytest.mark.parametrize("away", [0, 1])
def test_planned_steps_that_end_the_loop_leave_samples_missing(away):
    with alone(away) as job:
        total = 3 * len(job.loader)
        job.train(lr.CosineAnnealingLR(job.optimizer, total), limit=total)
    assert job.rates[-1] < 0.001 < job.rates[-5]
    with alone(away) as by_steps:
        batches = (x for _ in range(3) for x in by_steps.loader)
        for _ in by_steps.run.steps(3 * len(by_steps.loader)):
            by_steps.step(next(batches))
    for each in (job, by_steps):
        assert each.missing == 180 * away
        assert "have read only 1.50" in each.told if away else not each.told


@pytest.mark.parametrize(("away", "by_progress"), [(1, False), (1, True), (0, False)])
def test_a_formula_of_the_script_needs_the_progress(away, by_progress):
    with alone(away) as job:
        total = 3 * len(job.loader)
        for _ in job.run.epochs(3):
            for x in job.loader:
                done = job.run.progress if by_progress else job.run.step / total
                job.optimizer.param_groups[0]["lr"] = 1 - done
                job.step(x)
    is_right = job.rates == pytest.approx([1 - step / 180 for step in range(180)])
    assert is_right == (by_progress or not away)
    assert not job.told if is_right else "from run.progress" in job.told


def test_a_schedule_that_cannot_follow_is_named():
    with alone(0) as job:
        job.train(lr.OneCycleLR(job.optimizer, 1.0, 400))
    assert "at step 180 of its schedule of the learning rate, but OneCycleLR has 400" in job.told
    with alone(1, viaduct.Shards([DATA], lambda shard, _: shard)) as job:
        job.train(lr.OneCycleLR(job.optimizer, 1.0, 90))
    assert job.rates[-1] < 0.001 and "data have no length" in job.told
    with alone(1) as job:
        job.run.state["schedule"] = schedule = lr.OneCycleLR(job.optimizer, 1.0, 90)
        for _, x in zip(range(90), (x for _ in job.run.epochs(3) for x in job.loader)):
            job.step(x), schedule.step()
    assert "OneCycleLR is at step 45 of 90" in job.told and job.missing == 180


@pytest.mark.parametrize(("test", "limits"), [
    ("step >= most", True), ("done or i == 100", True), ("step >= unset", False),
    ("loss > 9", False), ("steps_since_best > most", False)])
def test_a_limit_of_steps_is_found_in_the_source(test, limits):
    source = f"for x in loader:\n    if {test}:\n        break"
    assert step_limit.in_source(source, 1, {"most": 5, "unset": None}) == limits


def test_the_loader_has_the_attributes_of_a_data_loader():
    given = DataLoader(DATA, 8, shuffle=True, timeout=0)
    given.num_batches = 15
    names = [name for name in dir(given) if name[0] != "_" and not name.startswith("check_")]
    with alone(0) as job:
        loader = job.run.loader(given)
        assert [name for name in names if getattr(loader, name) is not getattr(given, name)] == []
        assert [name for name in names if not hasattr(job.loader, name)] == ["num_batches"]
        job.loader.sampler.set_epoch(1)
        assert len(job.loader.batch_sampler) == len(iter(job.loader)) == 60
        assert len(job.run.batches(given)) == job.run.batches(given).num_batches


def test_a_loader_of_an_earlier_epoch_is_refused():
    with alone(0) as job, pytest.raises(RuntimeError, match="made in an earlier epoch"):
        for epoch in job.run.epochs(2):
            job.loader = job.loader if epoch else job.run.loader(DATA, 60)
            for x in job.loader:
                job.step(x)


def test_the_rest_of_an_accumulation_and_a_skipped_batch_are_not_read_ahead():
    for parts, skips in (7, False), (1, True):
        with alone(0) as job:
            for epoch in job.run.epochs(2):
                for index, x in (each for each in job.loader.enumerate()
                                 if not (skips and (epoch, each[0]) == (1, 0))):
                    (0 * job.model(x)).sum().backward()
                    if (index + 1) % parts == 0:
                        job.step(x)
                        assert job.run._parts.loaders.course.held == []
            job.optimizer.zero_grad()


def test_a_step_that_spans_two_passes_is_not_read_ahead():
    with alone(0, DATA[:14]) as job:
        batches = (x for _ in range(9) for x in job.loader)
        for _ in job.run.steps(9):
            (0 * job.model(next(batches))).sum().backward()
            job.step(next(batches))
        assert not job.run._parts.loaders.course.ahead.varies


def test_a_restart_keeps_the_count_of_batches_behind_the_last_average():
    with alone(0) as job:
        batches = iter(job.loader)
        for _ in job.run.steps(2):
            job.step(next(batches)), next(batches)
        saved = job.loader.state_dict()
    with alone(0) as again:
        again.loader.load_state_dict(saved)
        batches = iter(again.loader)
        for _ in again.run.steps(1):
            again.step(next(batches))
    assert again.loader.step_batches == job.loader.step_batches == 2


def prefetched(batches, count):
    held = list(itertools.islice(batches, count))
    for batch in batches:
        held.append(batch)
        yield held.pop(0)
    yield from held


def endless(loader):
    while True:
        yield from loader


def restarted_at(step, wrap, parts=1):
    """Returns the lost samples and the notices. wrap(loader, resumed) gives 7 batches a pass."""
    saved = None
    for steps in step, 6:
        with alone(0, DATA[:14]) as job:
            loaders = job.run._parts.loaders
            if saved:
                job.loader.load_state_dict(saved[0])
                loaders.load_state_dict(saved[1], ())
            batches = wrap(job.loader, bool(saved))
            for _ in job.run.steps(steps):
                for _ in range(parts - 1):
                    (0 * job.model(next(batches))).sum().backward()
                job.step(next(batches))
            saved = job.loader.state_dict(), loaders.state_dict(())
    return loaders.course.missing + loaders.course.lost, job.told


@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.parametrize("ahead", [0, 1, 2])
def test_a_restart_anywhere_in_a_pass_counts_what_was_read_ahead(ahead, parts):
    for step in range(1, 9):
        lost, told = restarted_at(step, lambda loader, _: prefetched(endless(loader), ahead), parts)
        assert lost == 2 * ahead, step
        assert "a restart has lost those" in told if ahead else not told, step


def test_a_prefetcher_for_each_pass_holds_nothing_between_passes():
    def wrap(loader, _):
        while True:
            yield from prefetched(iter(loader), 1)

    assert [restarted_at(step, wrap)[0] for step in range(1, 8)] == [2] * 6 + [0]


def test_a_batch_that_is_skipped_after_a_restart_between_passes_is_not_lost():
    assert restarted_at(7, lambda loader, resumed: itertools.islice(
        endless(loader), int(resumed), None)) == (0, "")


@pytest.mark.parametrize(("position", "by_position"), [(4, True), (4, False), (3, True)])
def test_a_short_step_after_another_accumulation_is_named(position, by_position):
    with alone(0) as job:
        batches = iter(job.loader)
        job.loader.position = position
        job.run._parts.snapshots.take_over({"who": [""]}, enters=False, may_differ=True)
        for _ in job.run.steps(3):
            for count, x in enumerate(batches, 1):
                if (job.loader.position if by_position else count) % 3 == 0:
                    break
                (0 * job.model(x)).sum().backward()
            job.step(x)
    assert "2 batches instead of 3" in job.told if by_position and position == 4 else not job.told


@pytest.mark.parametrize("by_position", [True, False])
@pytest.mark.parametrize("rows", [14, 40], ids=["the pass ends", "the pass goes on"])
def test_a_short_step_is_named_across_restarts(rows, by_position):
    """Each step begins from a saved state. The fifth is the first that accumulates."""
    saved, told = None, ""
    for step in range(8):
        with alone(0, DATA[:rows]) as job:
            loaders = job.run._parts.loaders
            if saved:
                job.loader.load_state_dict(saved[0])
                loaders.load_state_dict(saved[1], ())
            if step in (3, 4, 5):
                job.run._parts.snapshots.take_over({"who": [""]}, enters=False, may_differ=True)
            batches = itertools.chain(job.loader, job.loader)
            for _ in job.run.steps(1):
                for count, x in enumerate(batches, 1):
                    at = job.loader.position
                    if step < 4 or at == rows // 2 or (at if by_position else count) % 3 == 0:
                        break
                    (0 * job.model(x)).sum().backward()
                job.step(x)
            saved = job.loader.state_dict(), loaders.state_dict(())
        told += job.told
    assert told.count("2 batches instead of 3") == 1 if by_position else not told


@pytest.mark.parametrize("ahead", [False, True])
def test_a_restart_names_what_was_read_ahead_of_the_scripts_loader(ahead):
    with alone(0) as job:
        job.run.state["rows"] = rows = torch.ones(9, 1)
        job.run._parts.loaders.restore(open_batches={"rows": 2}, counted=False)
        batches = job.run.batches(rows)
        for step in job.run.steps(3):
            job.step([next(batches) for _ in range(1 + (ahead and not step))][0])
    assert "read ahead of run.batches" in job.told if ahead else not job.told


def test_an_export_behind_the_loop_is_refused_before_the_training():
    with alone(0) as job, pytest.raises(RuntimeError, match="Move it before the loop"):
        run = job.run
        for _ in run.steps(1):
            job.step(DATA)
        run.export()
    assert job.rates == []
    with alone(0) as job:
        run = job.run
        run.export()
        for _ in run.steps(1):
            job.step(DATA)
    assert len(job.rates) == 1


# ---- in runs ----
def spec_of(folder, ranks=(1, 1), top=None, **options):
    return own_runs.write_spec(folder, own_runs.HERE / "schedule_job.py", folder,
                               json.dumps(options), ranks=ranks, **(top or {}))


def trained(folder, *words, **options):
    report = own_runs.completed(spec_of(folder, **options), *words)
    a, b = (json.loads((folder / f"{site}.json").read_text()) for site in "ab")
    assert a["weights"] == b["weights"]
    return report, a, b


def kinds(report):
    return {each["kind"] for each in report["notices"]}


def assert_follows(log, within):
    for step in log:
        done = step["progress"]
        assert step["rates"][:2] == pytest.approx(
            [1 - done, (1 + math.cos(math.pi * done)) / 2], abs=within), log


def test_a_resume_with_more_ranks_keeps_its_place_in_the_schedules(forked, workspace):
    own_runs.failed(spec_of(workspace, fail=["a", 18], top={"checkpoint": {"every": 6}}))
    report, a, b = trained(workspace, "--resume", ranks=(2, 1), kill=[["b", 20]],
                           top={"checkpoint": {"every": 6}})
    assert report["ledger"] == WHOLE and report["steps"] < 24
    assert_follows(a["log"], 0.07)
    assert [each["rates"] for each in a["log"]] == [each["rates"] for each in b["log"]]
    assert a["log"][-1]["rates"][2] < 0.01 and "schedule_unfinished" not in kinds(report)


LOCAL = {"mode": "local", "every": 2, "growth": 0, "outer": {"lr": 1, "momentum": 0}}


@pytest.mark.parametrize("between", [{}, pytest.param(LOCAL, marks=pytest.mark.full)])
def test_each_sample_weighs_the_same_at_sites_with_their_own_batches(forked, workspace, between):
    report, a, b = trained(workspace, portions={"a": [2, 2], "b": [2, 1]} if between else {
        "a": [4, 1], "b": [1, 2]}, each_epoch=True, kill=[["b", 1], ["a", 8], ["b", 11]],
        top={"sync": {"between": between}})
    assert a["weights"] == pytest.approx([2 / 6] * 48)
    assert (report["steps"], report["samples"], report["ledger"]) == (16, 96, WHOLE)
    assert kinds(report) == {"sites_weighted"}
    assert a["log"][4]["rows"] != a["log"][12]["rows"], "each epoch has its own order"
    assert_follows(a["log"][3:] + b["log"][3:], 0.2)
    assert between or all(x["rates"] == y["rates"] for x, y in zip(a["log"], b["log"]))


def test_a_batch_that_was_read_ahead_is_kept_or_counted(forked, workspace):
    report, a, _ = trained(workspace / "kept", ahead=True, kill=[["a", 4], ["b", 11], ["b", 13]])
    assert (a["weights"], report["ledger"], kinds(report)) == ([0.5] * 48, WHOLE, set())
    # One step does not show a wrapper yet.
    report, a, _ = trained(workspace / "lost", ahead=True, kill=[["a", 1], ["b", 1]])
    assert report["ledger"]["missing"] == a["weights"].count(0.25)
    assert ("samples_missing" in kinds(report)) == (0.25 in a["weights"])


@pytest.mark.parametrize("between", [{}, pytest.param(LOCAL, marks=pytest.mark.full)])
def test_kills_at_the_end_of_a_pass_count_the_batches_read_ahead(forked, workspace, between):
    script = workspace / "prefetches.py"
    script.write_text("""import torch
import os, viaduct
def prefetched(batches):
    held = next(batches)
    for batch in batches:
        yield held
        held = batch
model = torch.nn.Linear(1, 1)
run = viaduct.join(model)
loader = run.loader(torch.ones(24, 1), 2)
batches = prefetched(x for _ in range(9) for x in loader)
for step in run.steps(18):
    if step == 11 and not run.resumed:
        os.kill(os.getpid(), 9)
    model(next(batches)).sum().backward()
    run.average()
    model.zero_grad()
run.leave()
""")
    report = own_runs.completed(own_runs.write_spec(
        workspace, script, ranks=(1, 1), sync={"between": between}, checkpoint={"ram_every": 1}))
    assert report["ledger"]["missing"] == 4 and "samples_missing" in kinds(report)


def test_a_site_that_packs_or_skips_batches_keeps_its_weight(forked, workspace):
    script = workspace / "packs.py"
    script.write_text("""import torch
import viaduct
model = torch.nn.Linear(1, 1)
run = viaduct.join(model)
batches = iter(run.loader(torch.ones(99, 1), 2))
for step in run.steps(6):
    taken = [next(batches) for _ in range(1 + (run.rank == step % 3))]
    (model(torch.cat(taken)).mean() * run.rank).backward()
    run.average()
    assert model.bias.grad == 0.5
    model.zero_grad()
run.leave()
""")
    report = own_runs.completed(own_runs.write_spec(workspace, script, ranks=(1, 1)))
    assert "sites_weighted" not in kinds(report)
    assert (report["samples"], report["ledger"]) == (32, {**WHOLE, "passes": 0})


@pytest.mark.parametrize("between", [{}, {**LOCAL, "every": 4}])
def test_a_length_that_one_rank_prints_moves_the_schedules_of_all(forked, workspace, between):
    script = workspace / "prints.py"
    script.write_text("""import torch
import viaduct
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
run = viaduct.join(model, state={"optimizer": optimizer, "schedule": schedule})
run._parts.group._planned = {**run._parts.group._planned, "away": 2}
loader = run.loader(torch.ones(48, 1), 2)
for step in run.steps(4):
    model(torch.ones(1) + run.rank).backward()
    run.average()
if run.rank == 0:
    print(len(loader))
for epoch in run.epochs(1):
    for x in loader:
        model(x).mean().backward()
        run.average()
        optimizer.step(), schedule.step()
assert run.mean(float(schedule.last_epoch)) == schedule.last_epoch == 6
run.leave()
""")
    spec = own_runs.write_spec(workspace, script, ranks=(1, 1), sync={"between": between})
    assert own_runs.completed(spec)["steps"] == 16
