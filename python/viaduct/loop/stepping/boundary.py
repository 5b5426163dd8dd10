"""Decides what a rank does between two steps.

Pure: facts go in, actions come out, and steps.py acts. An exchange can bring news, such as a site
that waits to come in. So there are three stages, and each gets fresh facts and the actions so far.
All ranks have the same facts.
"""
from __future__ import annotations

import enum
from collections.abc import Collection
from typing import NamedTuple

from ..sync.sites import drift


class Action(enum.Enum):
    SEAL = enum.auto()
    END_ROUND = enum.auto()         # of local steps: merge the change, or let it depart
    MERGE = enum.auto()             # the change that is in flight
    CHECK_FINITE = enum.auto()
    COMPARE = enum.auto()           # the sites' weights; it also checks that they are finite
    SAVE = enum.auto()              # the newest seal, as a checkpoint
    MEET = enum.auto()              # the sites that wait, and seal with the new members


class Facts(NamedTuple):
    step: int
    compared_step: int
    saved_step: int
    seal_every: int
    checkpoint_every: int   # 0: not by steps
    across: bool            # several sites may train
    first: bool             # boundary of this process
    restored: bool          # from a seal of this very boundary, which still counts
    save_asked: bool        # by some site's timer
    newcomers: bool
    # Where seals come by time:
    pace: int               # the agreed steps between two; 1 in all other runs
    sealed_step: int
    epoch_ended: bool       # since the last boundary; or a loop, or a round before its time
    # With local steps:
    round_left: int         # steps until the round is due
    round_open: bool        # the sites have weights of their own
    round_due: bool
    # With overlap or top-k:
    in_flight: bool
    merge_due: bool
    just_merged: bool       # the weights are as near to the common ones as they get


def merging(facts: Facts, done: Collection[Action]) -> list[Action]:
    """Decides whether to end a round or to merge a change. A site seals before it contributes."""
    if facts.round_due:
        return [Action.END_ROUND] if facts.restored else [Action.SEAL, Action.END_ROUND]
    return [Action.MERGE] if facts.merge_due else []


def checking(facts: Facts, done: Collection[Action]) -> list[Action]:
    """Decides whether to compare the weights, or to check that they are finite.

    No checkpoint gets weights that are not finite, or that have drifted apart.
    """
    if facts.round_open:
        return [Action.CHECK_FINITE] if _saves(facts) else []
    wanted = _saves(facts) or (facts.across and drift.is_due(facts.step, facts.compared_step))
    return [Action.COMPARE] if wanted and facts.compared_step < facts.step else []


def keeping(facts: Facts, done: Collection[Action]) -> list[Action]:
    """Decides whether to seal, to save, and to meet sites that wait.

    Sites come in only where all have equal weights.
    """
    uses = [Action.SAVE] if _saves(facts) else []
    if facts.newcomers and not facts.round_open:
        uses.append(Action.MEET)
    if facts.restored and Action.END_ROUND not in done and Action.COMPARE not in done:
        return uses
    if uses:
        return [Action.SEAL, *uses]
    # A restart goes back to the seal that the round's change named.
    if Action.END_ROUND in done or facts.in_flight:
        return []
    return [Action.SEAL] if facts.first or _is_seal_due(facts) else []


def _is_seal_due(facts: Facts) -> bool:
    if facts.pace <= 1:
        return facts.step % facts.seal_every == 0
    if facts.epoch_ended:       # so no restart repeats an evaluation, and no loss spans two epochs
        return True
    if facts.round_open and facts.round_left < facts.pace:      # its end brings a seal soon
        return False
    return facts.step - facts.sealed_step >= facts.pace


def _saves(facts: Facts) -> bool:
    every = facts.checkpoint_every
    due = facts.save_asked or (every > 0 and facts.step // every > facts.saved_step // every)
    return due and (not facts.round_open or facts.just_merged)


STAGES = merging, checking, keeping
