"""Decides whether the files that no step has followed are a whole save. Pure."""
from __future__ import annotations

import signal
from collections.abc import Sequence
from typing import NamedTuple

from ..folder.files import entries
from ..saving.words import ENTERED, ORDERLY, RETURNED, UNCALLED

# A shell or a launcher dies of the signal, whatever its rank does.
GOOD_CODES = 0, -signal.SIGTERM, 128 + signal.SIGTERM


class State(NamedTuple):
    """The state of one rank, as its parent sees it."""

    steps: int = 0
    has_work: bool = False      # an end without a save would lose steps
    code: int | None = None     # None: the program has not ended
    is_finished: bool = False   # it has ended with code 0, and not because of a signal
    is_culprit: bool = False    # it has ended by itself, not by a kill or for lack of a peer
    is_idle: bool = False       # it only waits for other sites
    has_trained: bool = False   # a framework's loop is over, and no step has followed
    can_save: bool = False
    saved: int = 0
    wants_end: bool = False     # a signal from outside asks for it
    handler: int = UNCALLED
    exit: int = 0
    warning: int = 0            # the signal by which a scheduler has announced the end
    left_s: int = 0             # until it kills the job; 0: that is not known
    holds: bool = False         # its handlers wait until all ranks have halted; saving/holds.py
    held: Sequence[int] = ()    # the signals that wait
    chances: int = 0            # for a save or a halt, so far
    is_timed_out: bool = False  # the command `timeout` has ended it, and its script tolerates that
    stray_signal: int = 0       # this and the next three: saving/words.py
    stray_step: int = 0
    stray_handler: int = UNCALLED
    stray_flag: bool = False


def still_open(paths: Sequence[str]) -> str:
    return f"{min(paths)} was still open for writing"


def doubt(states: Sequence[State], written: Sequence[Sequence[str]], files: Sequence[str]) -> str:
    """Returns why these new files may be half a save, after all ranks have ended; or nothing.

    written: by each rank, since its handler was called. Only if all handlers have returned, a save
    that the signal interrupted has come to its end.
    """
    for rank, state in enumerate(states):
        if state.code not in GOOD_CODES or (state.handler != UNCALLED and state.exit != ORDERLY):
            return f"rank {rank} has ended with an error, or while it wrote a file"
    new = {each for path in files for each in (path, *entries.ancestors(path))}
    steps = {state.steps for state, paths in zip(states, written) if not new.isdisjoint(paths)}
    if len(steps) > 1:
        return f"one rank has saved after step {min(steps)}, and another after step {max(steps)}"
    if all(state.handler == RETURNED or (state.handler == UNCALLED and state.exit == ORDERLY)
           for state in states):
        return ""
    own = {path for state, paths in zip(states, written) if state.handler == ENTERED
           for path in paths}
    if others := [path for path in files if own.isdisjoint([path, *entries.ancestors(path)])]:
        return f"the signal may have interrupted the save that wrote {min(others)}"
    return ""
