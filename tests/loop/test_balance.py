"""Unequal sites get an advice that works as it is written. Other sites get none."""
import json
import random
import re
import types

import hf_runs
import own_runs
import pytest
from loop import forks

from viaduct.common import timing
from viaduct.common.settings import DataSource, LocalSteps, Settings
from viaduct.loop.notices import Notices
from viaduct.loop.progress import Progress
from viaduct.loop.sync.sites.balance import Balance
from viaduct.loop.sync.sites.balance_policy import COUNT, SIZE

LOCAL = {"mode": "local", "every": 4, "outer": {"lr": 1, "momentum": 0}}


@pytest.fixture
def told(monkeypatch):
    """The notices of 1,000 steps. compute_s maps a step to each reader's time."""
    def simulate(compute_s, portion=(30, 1), link_s=0.0, dataset=None, **settings):
        texts = []
        notices = Notices(types.SimpleNamespace(notice=lambda *said: texts.append(said[2])), 0,
                          Progress())
        loader = types.SimpleNamespace(batch_size=portion[0], step_batches=portion[1],
                                       dataset=dataset)
        readers = {name: Balance(Settings(**settings), [loader], notices) for name in compute_s(0)}
        computed_s, now_s = dict.fromkeys(readers, 0.0), 0.0
        for step in range(1000):
            times_s, notes = compute_s(step), {}
            now_s += max(times_s.values()) + link_s
            for name, balance in readers.items():
                computed_s[name] += times_s[name]
                times = timing.Times(computed_s[name], 0, 0, now_s - computed_s[name])
                monkeypatch.setattr(timing, "read", lambda times=times: times)
                notes[name] = {"loaders": [{"portion": portion}], "taken": portion[0] * portion[1]}
                balance.tell(step, notes[name])
            readers["a/0"].hear(notes)
        return texts
    return simulate


def two_to_one(_):
    return {"a/0": 1, "b/0": 2}


def test_equal_sites_and_passing_disturbances_get_no_advice(told):
    draw = random.Random(1).uniform
    for b_s in (lambda _: 1.08, lambda _: draw(0.5, 1.5), lambda step: 1 + (step % 400 < 90),
                lambda step: 1 + 3600 * (step == 500), lambda step: 1 + 30 * (step % 20 == 0),
                lambda step: 2 if step % 200 < 60 else 0.5):
        assert not told(lambda step, b_s=b_s: {"a/0": 1, "b/0": b_s(step)})
    assert not told(two_to_one, link_s=20), "the link is what they wait for"


@pytest.mark.parametrize("given, expected", [
    ({}, SIZE + ' to `{"a": 40, "b": 20}'),
    ({"portion": (4, 6)}, COUNT + ' to `{"a": 8, "b": 4}'),
    ({"portion": (1, 1)}, "changes by +50 %"),
    ({"portion": (3, 6), "local": LocalSteps(50, 0, 1, 0)}, SIZE + ' to `{"a": 4, "b": 2}'),
    ({"dataset": types.SimpleNamespace(orders_by_batch_size=True)}, '{"a": 2, "b": 1}'),
    ({"batch": 60}, "Remove train.batch"),
    ({"portion": (0, 0)}, "cannot name"), ({"sources": (DataSource("web"),)}, "cannot name")])
def test_the_advice_comes_once_and_has_only_what_the_run_accepts(told, given, expected):
    (text,) = told(two_to_one, **given)
    assert text.startswith("site a has waited for site b during 50 % of the last 5 minutes")
    assert expected in text


def test_a_site_counts_by_its_ranks_and_is_as_fast_as_the_slowest(told):
    (text,) = told(lambda _: {"a/0": 1, "b/0": 4, "b/1": 1, "c/0": 2})
    assert '{"a": 60, "b": 15, "c": 30}' in text and "The global batch stays" in text


@pytest.fixture(scope="module")
def socket(frameworks):
    with forks.server(*hf_runs.MODULES[:3], "lightning", "warm_loop") as path, (
            pytest.MonkeyPatch.context()) as patch:
        patch.setenv("VIADUCT_SPARE", "off")
        yield path


def spec_of(socket, folder, *args, between):
    return own_runs.write_spec(folder, forks.PRELOADED, socket, own_runs.HERE / "unequal_job.py",
                               folder, *args, sync={"between": between})


def advice_in(report):
    return [each["text"] for each in report["notices"] if each["kind"] == "sites_unequal"]


def assert_even(report, folder, but=0):
    assert not advice_in(report)
    assert report["ledger"] == {"passes": 1, "missing": 0, "duplicated": 0}
    weights = json.loads((folder / "a.json").read_text())
    assert weights.count(pytest.approx(1 / 12, rel=1e-4)) == 720 - but


@pytest.mark.parametrize("kind, count, between, word", [
    ("own", 1, {}, SIZE), ("own", 3, {**LOCAL, "overlap": 2}, COUNT),
    ("trainer", 3, {}, "gradient_accumulation_steps"),
    ("accelerate", 1, {}, "DataLoader's batch_size"),
    ("lightning", 3, LOCAL, "accumulate_grad_batches"),
    *(pytest.param(*each, marks=pytest.mark.full) for each in (
        ("trainer", 1, LOCAL, "per_device_train_batch_size"),
        ("accelerate", 3, LOCAL, "gradient_accumulation_steps"),
        ("lightning_with_limit", 2, {}, "training DataLoader's batch_size")))])
def test_a_script_that_follows_the_advice_waits_no_more(socket, workspace, kind, count, between,
                                                        word):
    portion = [6 // count, count]
    (text,) = advice_in(own_runs.completed(
        spec_of(socket, workspace / "first", kind, *portion, between=between)))
    assert ("run." in text.replace("new run", "")) == (kind == "own")
    portion["batch_size" not in word] = re.search(re.escape(word) + " to `(.*)`", text)[1]
    report = own_runs.completed(spec_of(socket, workspace, kind, *portion, between=between))
    assert_even(report, workspace)
    assert not report["step_seconds"]["waiting_for"]


@pytest.mark.full
@pytest.mark.parametrize("between, cut_steps", [
    ({}, 0), (LOCAL, 0), ({**LOCAL, "overlap": 2, "growth": 0}, 0), ({**LOCAL, "growth": 0}, 3)])
def test_a_resume_takes_a_batch_size_per_site(socket, workspace, between, cut_steps):
    """No round of local steps has both sizes."""
    own_runs.failed(spec_of(socket, workspace, "own", 6, 1, 35, *["mean"] * bool(cut_steps),
                            between=between))
    size = '{"a": 8, "b": 4}[os.getenv("VIADUCT_SITE")]'
    report = own_runs.completed(spec_of(socket, workspace, "own", size, 1, between=between),
                                "--resume")
    assert_even(report, workspace)
    assert not re.search("the resume has changed the ratio|short_step", str(report["notices"]))


@pytest.mark.full
@pytest.mark.parametrize("then", [{"a": (2, 4), "b": (2, 2)}, {"a": (2, 3), "b": (1, 6)}])
def test_a_round_that_departs_before_new_accumulations_show_is_named(socket, workspace, then):
    between = {**LOCAL, "overlap": 2, "growth": 0}
    own_runs.failed(spec_of(socket, workspace, "own", 2, 3, 35, between=between))
    size, count = (f'{then}[os.getenv("VIADUCT_SITE")][{i}]' for i in (0, 1))
    report = own_runs.completed(spec_of(socket, workspace, "own", size, count, between=between),
                                "--resume")
    assert_even(report, workspace, but=48)
    assert "the resume has changed the ratio" in str(report["notices"])


@pytest.mark.full
def test_lightning_keeps_its_own_accumulation_with_a_restored_state(socket, workspace):
    own_runs.failed(spec_of(socket, workspace, "lightning", 2, 3, 35, between={}))
    count = '{"a": 4, "b": 2}[os.getenv("VIADUCT_SITE")]'
    report = own_runs.completed(spec_of(socket, workspace, "lightning", 2, count, between={}),
                                "--resume")
    assert "sites_weighted" in {each["kind"] for each in report["notices"]}
    assert report["ledger"] == {"passes": 1, "missing": 0, "duplicated": 0}
