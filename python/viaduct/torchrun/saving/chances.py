"""A framework's side of a save on request. It costs a step two words of memory, and no message.

The parents set TARGET to DECIDING, read how many chances their ranks have had, and choose the next
one. A rank that has not seen DECIDING cannot have passed that chance, even with local steps.

No rank continues before all have saved, because with local steps the rank that saves needs the open
changes of the others.
"""
from __future__ import annotations

import contextlib
import contextvars
import json
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ... import ending
from ...common.messages.mail import WorldLost
from .. import channel
from ..step_times import link_clock
from . import handlers, holds, words
from .words import (
    CAN_SAVE,
    CHANCES,
    DECIDING,
    HOLDS,
    LEAVE,
    LOOP_CHANCES,
    ONLY_HALTS,
    SAVED,
    TARGET,
)

LOOK_S = 0.005

_is_shared = contextvars.ContextVar("is_shared", default=True)      # of the innermost loop


def spec() -> dict[str, Any]:
    """Returns the spec's `folder` and `resume_args`."""
    return dict(json.loads(os.environ.get("VIADUCT_LOOP", "{}")).get("torchrun", {}))


def is_in_folder(path: str) -> bool:
    from ..folder import attach as folder
    root = folder.root()
    return root is not None and Path(path).resolve().is_relative_to(root)


@contextlib.contextmanager
def _counted(is_shared: bool) -> Iterator[None]:
    """Lets all ranks count from the same number, although a signal has cut an earlier loop short.

    The count never goes back, or an old SAVED could pass for the answer to a new TARGET.
    """
    before = _is_shared.get()
    _is_shared.set(is_shared)
    if is_shared:
        own = words.own()
        own[CHANCES] = (own[CHANCES] // LOOP_CHANCES + 1) * LOOP_CHANCES
    try:
        with holds.holding() if is_shared else contextlib.nullcontext():
            yield
    finally:
        _is_shared.set(before)


@contextlib.contextmanager
def offered(obstacle: str, is_shared: bool) -> Iterator[None]:
    """Surrounds a framework's training loop. obstacle: why it cannot save on request, if so.

    is_shared: all ranks make its steps together. Any other loop has an obstacle, and no chances.
    """
    if obstacle or threading.current_thread() is not threading.main_thread():
        if spec().get("folder"):
            channel.ask("obstacle", text=obstacle or "it trains outside the main thread")
        with _counted(is_shared):
            yield
        return
    with handlers.deferred(), _counted(is_shared):
        words.own()[CAN_SAVE] = 1
        try:
            yield
            words.own()[words.TRAINED_STEP] = channel.steps()
        finally:
            withdraw()


def tell_unknown_version(package: str, lacking: str) -> None:
    """Says that Viaduct leaves a framework alone, because it lacks a function."""
    version = getattr(sys.modules.get(package), "__version__", "")
    reason = f"Viaduct does not know this version of {package}, {version}, which has no {lacking}"
    with contextlib.suppress(channel.Refused, WorldLost):
        channel.ask("obstacle", text=reason)
        channel.notice("no_save_on_request", (
            f"the program cannot save on request, and keeps its global batch only with the same "
            f"ranks. {reason}. Let the program save regularly, or install a version that the "
            "manual's page on installing names"))


def withdraw() -> None:
    words.own()[CAN_SAVE] = 0


def is_due() -> bool:
    """Counts a chance to save, and returns whether all ranks take this one. It may run handlers."""
    own = words.own()
    if not (own[CAN_SAVE] or own[HOLDS]) or not _is_shared.get():
        return False
    own[CHANCES] += 1
    while (target := own[TARGET]) == DECIDING:
        time.sleep(LOOK_S)
    is_target = 0 < target <= own[CHANCES]
    if is_target and own[ONLY_HALTS]:
        with link_clock.waiting():
            _await_others(target)
        return False
    return is_target and bool(own[CAN_SAVE])


def _await_others(target: int) -> None:
    own = words.own()
    own[SAVED] = target
    while target and own[TARGET] == target:
        time.sleep(LOOK_S)
    holds.deliver(words.DUE)


def saved() -> None:
    """Waits until all ranks have saved. Then the rank trains on, or its process ends."""
    own = words.own()
    _await_others(own[TARGET])
    if own[TARGET] == LEAVE:
        from ..folder import attach as folder
        folder.after_last_step()
        # The code behind the loop, also in a `finally`, would take the model for a finished one.
        ending.exit_soon(128 + signal.SIGTERM)
