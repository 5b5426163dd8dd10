"""The pure parts of small calls. tests/long/test_small_calls_runs.py has whole runs."""
import json
import re
import signal
from types import SimpleNamespace

import pytest
import torch

from viaduct.world.gradients.small_calls import bill, known, lockstep, origins
from viaduct.world.gradients.small_calls.ballots import Ballots
from viaduct.world.saving import handlers


def entries_of(text):
    return json.loads(re.search(r"keep_inside: (\[.*\])", text)[1])


def test_a_vote_counts_from_the_next_sum_on():
    ballots = Ballots()
    ballots.vote("lost", 3)
    ballots.vote("won", 3)
    ballots.vote("won", 3).is_unanimous = True
    assert not ballots.is_agreed("won", 3)
    assert ballots.is_agreed("won", 4) and not ballots.is_agreed("lost", 4)


@pytest.mark.parametrize(("here", "places", "total"), [
    ([7], 1, 14), ([7, 2], 1, 14), ([7, 2, 2], 5, 29), ([5, 4], 4, 27), ([0, 0], 2, 2)])
def test_a_count_is_scaled_to_all_ranks(here, places, total):
    filled = known.counts(torch.tensor(here)[:, None], places)
    assert filled.shape == (places, 1) and sum(here) + filled.sum() == total


@pytest.fixture
def no_handlers():
    before = {number: signal.signal(number, signal.SIG_DFL) for number in handlers.SIGNALS}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.usefixtures("no_handlers")
@pytest.mark.parametrize("kind", [known.SIGTERM, known.TOKENS, known.METRICS])
@pytest.mark.parametrize("number", handlers.SIGNALS, ids=lambda number: number.name)
def test_any_handler_that_viaduct_has_not_replaced_counts(monkeypatch, kind, number):
    monkeypatch.setattr(handlers.channel, "own_name", lambda: "rank")
    row = known.Known(kind, ())
    signal.signal(number, signal.SIG_IGN)
    assert not lockstep.handled_signal(row, None)
    signal.signal(number, lambda *_: None)
    assert lockstep.handled_signal(row, None) == number.name
    with handlers.deferred():
        assert bool(lockstep.handled_signal(row, None)) == (number != signal.SIGTERM)
        signal.signal(number, lambda *_: None)
        assert lockstep.handled_signal(row, None) == number.name


class _SignalConnector:
    """Has the names of Lightning's class."""

    def _sigterm_notifier_fn(self, *_):
        pass

    def _slurm_sigusr_handler_fn(self, *_):
        pass


@pytest.mark.usefixtures("no_handlers")
@pytest.mark.parametrize(("more", "spec", "wanted"), [
    ([], {}, ""), ([], {"folder": "out"}, "SIGTERM"), ([print], {}, "SIGTERM"),
    ([_SignalConnector()._slurm_sigusr_handler_fn], {}, "SIGTERM")])
def test_the_handler_of_lightning_counts_if_a_save_may_follow(monkeypatch, more, spec, wanted):
    def composed(*_):
        pass
    composed.signal_handlers = [_SignalConnector()._sigterm_notifier_fn, *more]
    signal.signal(signal.SIGTERM, composed)
    monkeypatch.setenv("VIADUCT_LOOP", json.dumps({"torchrun": spec}))
    trainer = SimpleNamespace(callbacks=[], datamodule=None)
    assert lockstep.handled_signal(known.Known(known.SIGTERM, ()), trainer) == wanted


def test_only_a_change_of_the_code_makes_another_caller():
    lines = ["def f(x):\n", "    return x\n"]
    assert origins.digest(lines) == origins.digest([lines[0], "\n", "    # why\n", lines[1]])
    assert origins.digest(lines) != origins.digest([lines[0], "    return -x\n"])


def test_a_long_notice_names_all_calls_and_has_a_whole_line():
    items = [bill.Item("all_gather", f"some/library/file_{n}.py:{n}",
                       f"some/library/file_{n}.py:function@abcdef", 4, n / 100) for n in range(30)]
    texts = bill.texts(items, ["mine.py:log"])
    assert max(len(each.encode()) for each in texts) <= bill.NOTICE_BYTES
    assert all(f"{each.line} (4 calls; " in " ".join(texts) for each in items)
    entries = entries_of(texts[-1])
    assert entries[0] == "mine.py:log" and items[-1].name in entries
    assert len(entries) <= bill.ENTRIES_MAX
