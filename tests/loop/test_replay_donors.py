"""A record names whose state each site has entered with, and a replay takes that one."""
from __future__ import annotations

import shutil
from pathlib import Path
from unittest import mock

import pytest
from loop import own_runs
from loop.test_faulty_sites import LOCAL, OVERLAP, assert_replays, train

from viaduct.common.settings import Settings
from viaduct.loop.checkpoint import fetcher, manager, state_sync
from viaduct.loop.checkpoint.restart_policy import Agenda
from viaduct.loop.sync.notes import MEET, Note
from viaduct.loop.sync.sites import roster

START = "0/start/a+b+c"


@pytest.mark.usefixtures("forked")
def test_a_replay_takes_the_recorded_donors(workspace: Path) -> None:
    """Site b gives a base and goes. In the last meeting, a has a seal that it must not use."""
    record = [START, "4/merge/a+b", "12/merge/a", "16/meet/a+c@8:b:a", "26/meet/a+b@22:a:c+c",
              "30/meet/a@all:c+b+c"]        # the first two rounds of c have one step
    train(workspace, ranks=(1, 1, 1), epochs=1,
          between={**LOCAL, "quorum": 1, "replay": " ".join(record)})
    assert (workspace / "run/rounds.txt").read_text().split()[:-1] == record


@pytest.mark.full
@pytest.mark.usefixtures("forked")
@pytest.mark.parametrize(("between", "step", "kind"), [
    (LOCAL, 12, "resume"), (OVERLAP, 14, "resume-open")], ids=["plain", "overlap"])
def test_a_replay_repeats_a_resume_without_the_disk_of_one_site(
        workspace: Path, between: dict, step: int, kind: str) -> None:
    options = {"between": between, "epochs": 1, "checkpoint": {"every": "12 steps"}}
    train(workspace, "raise:a:18", how=own_runs.failed, **options)
    for folder in workspace.glob("run/ckpt/*/step-*"):
        if folder != workspace / f"run/ckpt/a/step-{step:08}":
            shutil.rmtree(folder)
    train(workspace, how=lambda spec, **more: own_runs.completed(spec, "--resume", **more),
          **options)
    assert assert_replays(workspace, **options) == ["start", kind, "weights"]


@pytest.mark.parametrize(("step", "bases", "donors", "lines"), [
    (8, None, {}, []),
    (8, None, {"a": ["b"]}, ["8/resume/a@all+b+c"]),
    (0, None, {"a": ["c"]}, ["0/resume/a@all:c+b+c"]),
    (8, None, {"a": ["b", "c"]}, ["8/resume/a@all:c+b+c"]),
    (8, {}, {}, ["8/meet/a+b+c"]),
    (8, {"c": 4}, {"c": ["a", "a"]}, ["8/meet/a+b+c@4"]),
    (8, {"c": 4}, {"a": ["b"], "c": ["a", "b"]}, ["8/meet/a@all+b+c@4:a:b"])])
def test_a_meeting_records_each_state_that_is_taken(
        step: int, bases: dict[str, int] | None, donors: roster.Donors, lines: list[str]) -> None:
    record = roster.Roster(START)
    record.begin_meeting()
    record.hear(step, "compare", "ab")      # a site that enters would lack such a line
    record.met(step, "abc", bases, donors)
    assert [*map(str, roster.to_replay(record.text, "abc"))] == [START, *lines]


def test_the_start_of_a_replay_is_not_its_resume_before_the_first_step() -> None:
    replay = roster.Roster("", roster.to_replay(f"{START} 0/resume/a+b@all", "abc"))
    replay.met(0, "abc", None, {})
    assert replay.text.split() == [START] and replay.keepers_of_resume(0, False) == ["a"]


@pytest.mark.parametrize("lines", [
    "8/meet/a+c@all:b", "8/meet/a+b@all+c@4:a:b", "8/meet/a+b+c@4:d:a",
    "2/merge/a 8/meet/a+c@4:b:a"])
def test_a_donor_that_a_replay_would_await_for_ever_is_refused(lines: str) -> None:
    with pytest.raises(ValueError, match="cannot repeat '8/meet"):
        roster.to_replay(f"{START} {lines}", "abc")


def test_a_recorded_donor_sends_no_checkpoint_of_a_third_site() -> None:
    ask = {"donor": "a", "since": [1, 2, 3], "step": 3}
    own, other = ({"generation": 1, "round": 2, "step": 3, "site": site} for site in "ab")
    assert fetcher._fits(other, ask) and fetcher._fits(own, {**ask, "own": True})
    assert not fetcher._fits(other, {**ask, "own": True})


@pytest.mark.parametrize(("owner", "counts"), [("a", True), ("b", False)])
def test_a_restart_goes_on_only_from_the_state_that_its_note_named(
        monkeypatch: pytest.MonkeyPatch, owner: str, counts: bool) -> None:
    monkeypatch.setattr(state_sync, "Restorer", mock.Mock())
    label = {"generation": 1, "round": 2, "step": 3, "site": owner}
    meeting = state_sync.StateSync(Settings(site="a", sites=("a", "b")), mock.Mock(broadcast=bytes),
                                   mock.Mock(), mock.Mock(slots=[label]), {}, state=None)
    last = mock.Mock(notes={"a": Note({"kind": MEET, "size": 1, "running": None})})
    assert bool(meeting._outcome(Agenda((1, 2, 3), True, None), last).label) == counts


def test_the_first_seal_names_the_checkpoint_that_a_site_has_entered_with(
        monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("VIADUCT_RUN", str(tmp_path))
    monkeypatch.setenv("VIADUCT_INCARNATION", "1")
    for name in ("Seals", "Checkpoints", "threading"):
        monkeypatch.setattr(manager, name, mock.MagicMock())
    site = mock.Mock(rank=0, share=lambda _: [[None, None]])
    kept = manager.CheckpointManager(Settings(site="a"), site, mock.Mock(), None)
    kept.open({"generation": 1, "round": 10, "step": 8})
    kept.seal({"generation": 1, "round": 17, "step": 8}, None)
    assert kept.after == [(1, 10, 8)]
