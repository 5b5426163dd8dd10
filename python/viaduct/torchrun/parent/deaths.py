"""Decides whether an error of the program ends the run, instead of restarting it. Pure.

The parent of each rank that has failed runs this core. actions.py has its interface.

The errors of PyTorch for a lost peer, and of Python for a killed child, mark a rank as a victim. A
victim's error never ends the run. This rule reads text, because the order of the deaths does not
show the culprit. A rank that destroys its group in a `finally` block lets its peers fail before it
does. `worker.restart: always` overrides the rule.
"""
from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Collection
from typing import NamedTuple

from ...common.messages.mail import WorldLost
from ..folder.saves import cuts
from . import actions, verdicts
from .actions import Probe, Remember, Steps

ANSWER_S = 8.0      # for a parent that lives
OVERRIDE = "To restart after any error, set `worker: {restart: always}`"
UNEVEN = ("Another rank's program has exited too early, with code 0. Likely cause: the ranks make "
          "different numbers of steps. Give each rank the same number of batches")


class Death(NamedTuple):
    site: str
    step: int
    cause: str          # the same at each rank that fails in the same way
    text: str           # for people
    is_culprit: bool    # see proofs.State
    has_loaded: bool = False    # it has started from a save, and has made no step


def _digest(step: int, cause: str) -> int:
    return int.from_bytes(hashlib.sha256(f"{step} {cause}".encode(errors="replace")).digest()[:6],
                          "little")


def verdict(death: Death, earlier: Collection[int]) -> Steps[str]:
    """Returns the message with which the run ends, or nothing.

    earlier: what the parents of all sites have remembered in the start before.
    """
    if (yield Probe(ANSWER_S)):     # a pause of the link may have outlasted the program's timeout
        return ""
    text, digest = f"site {death.site}: {death.text}", None
    hint = (f"If its save is at fault, resume with --from and an earlier one. {OVERRIDE}"
            if death.has_loaded else OVERRIDE)
    if death.is_culprit:
        yield Remember(digest := _digest(death.step, death.cause))
    with contextlib.suppress(WorldLost):
        files = cuts.unproven((yield from actions.positions()))
        states = yield from actions.states()
        if any(verdicts.was_killed(each.code or 0) for each in states):
            return ""
        if files and any(each.is_culprit for each in states):
            return verdicts.with_hint(text, (
                f"No step followed its save of {max(files)[-60:]}, so that may be incomplete. "
                "--resume may continue from the save before; add --from and a path to continue "
                f"from this one. {OVERRIDE}"))
        if not death.is_culprit and any(each.is_finished for each in states):
            hint = UNEVEN
            yield Remember(digest := _digest(death.step, ""))
    if digest not in earlier:
        return ""
    # run/resume/resume_undo.c knows these first words.
    return verdicts.with_hint(f"the program died twice in the same step, at {text}", hint)
