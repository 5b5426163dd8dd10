"""What a rank does between two steps, as a table of facts and actions."""
import sys

import harness
import pytest

sys.path.insert(0, str(harness.ROOT / "python"))
from viaduct.loop.stepping.boundary import STAGES, Action, Facts  # noqa: E402

PLAIN = Facts(step=7, compared_step=1, saved_step=0, seal_every=1, checkpoint_every=0, across=True,
              first=False, restored=False, save_asked=False, newcomers=False, round_open=False,
              round_due=False, in_flight=False, merge_due=False, just_merged=False, pace=1,
              sealed_step=3, epoch_ended=False, round_left=0)
START = dict(step=0, compared_step=-1, first=True)
RESTART = dict(first=True, restored=True)
OPEN = dict(round_open=True)
DUE = dict(OPEN, round_due=True)
FLYING = dict(OPEN, in_flight=True, round_due=False)
LANDS = dict(FLYING, merge_due=True)
CLOSED = dict(round_open=False, round_due=False)
MERGED = dict(in_flight=False, merge_due=False, just_merged=True)

# The facts, how the boundary's first exchange changes them, and the actions.
TABLE = {
    "a plain step": ({}, {}, "SEAL"),
    "ram_every skips": (dict(seal_every=2), {}, ""),
    "ram_every is due": (dict(seal_every=7), {}, "SEAL"),
    "ram_every ignores an epoch": (dict(seal_every=2, epoch_ended=True), {}, ""),
    "the pace skips": (dict(pace=5), {}, ""),
    "the pace is due": (dict(pace=4), {}, "SEAL"),
    "the pace has become shorter": (dict(pace=2), {}, "SEAL"),
    "an epoch begins despite the pace": (dict(pace=5, epoch_ended=True), {}, "SEAL"),
    "the pace in a long round": (dict(OPEN, pace=4, round_left=4), {}, "SEAL"),
    "the pace near a round's end": (dict(OPEN, pace=4, round_left=3), {}, ""),
    "a round ends despite the pace": (dict(DUE, pace=5), CLOSED, "SEAL END_ROUND"),
    "the start": (START, {}, "COMPARE SEAL"),
    "the start of one site": (dict(START, across=False), {}, "SEAL"),
    "after the first step": (dict(step=1, compared_step=0), {}, "COMPARE SEAL"),
    "each hundredth step": (dict(step=100), {}, "COMPARE SEAL"),
    "a checkpoint": (dict(checkpoint_every=7), {}, "COMPARE SEAL SAVE"),
    "a late checkpoint": (dict(checkpoint_every=5), {}, "COMPARE SEAL SAVE"),
    "already saved": (dict(checkpoint_every=5, saved_step=5), {}, "SEAL"),
    "the timer of one site": (dict(save_asked=True, across=False, seal_every=2), {},
                              "COMPARE SEAL SAVE"),
    "a newcomer": (dict(newcomers=True, seal_every=2), {}, "SEAL MEET"),
    "the comparison shows a newcomer": (dict(save_asked=True), dict(newcomers=True),
                                        "COMPARE SEAL SAVE MEET"),
    "a start by a meeting": (dict(first=True, seal_every=2), {}, "SEAL"),
    "a restart": (RESTART, {}, ""),
    "a restart saves again": (dict(RESTART, save_asked=True, compared_step=7), {}, "SAVE"),
    "a restart meets again": (dict(RESTART, newcomers=True), {}, "MEET"),
    "a restart that compares": (dict(RESTART, step=100), {}, "COMPARE SEAL"),
    "all waits inside a round": (dict(OPEN, step=100, save_asked=True, newcomers=True), {}, "SEAL"),
    "a round ends": (DUE, CLOSED, "SEAL END_ROUND"),
    "a round ends despite ram_every": (dict(DUE, seal_every=2), CLOSED, "SEAL END_ROUND"),
    "a round ends and compares": (dict(DUE, step=100), CLOSED, "SEAL END_ROUND COMPARE"),
    "a round shows a timer": (DUE, dict(CLOSED, save_asked=True),
                              "SEAL END_ROUND COMPARE SEAL SAVE"),
    "a restart ends its round": (dict(DUE, **RESTART), CLOSED, "END_ROUND"),
    "and finds a newcomer": (dict(DUE, **RESTART), dict(CLOSED, newcomers=True),
                             "END_ROUND SEAL MEET"),
    "a change departs": (dict(DUE, save_asked=True), FLYING, "SEAL END_ROUND"),
    "no seal in flight": (dict(FLYING, save_asked=True, newcomers=True), {}, ""),
    "a change lands": (LANDS, MERGED, "MERGE SEAL"),
    "a checkpoint after the merge": (LANDS, dict(MERGED, save_asked=True, newcomers=True),
                                     "MERGE CHECK_FINITE SEAL SAVE"),
}


@pytest.mark.parametrize("before, news, wanted", TABLE.values(), ids=TABLE)
def test_the_actions_of_a_boundary(before, news, wanted):
    facts, done = PLAIN._replace(**before), []
    for stage in STAGES:
        done += stage(facts, done)
        if {Action.END_ROUND, Action.MERGE, Action.COMPARE}.intersection(done):
            facts = facts._replace(**news)
    assert [action.name for action in done] == wanted.split()
