"""A leg under plain torchrun: it makes the steps of the sites, with or without their restart."""
from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Callable

from ...common.rehearsal import starts
from ...common.rehearsal.files import write_json
from ...common.rehearsal.starts import Over, say
from ..entry.command import HOOK
from ..folder.saves import resume
from ..parent import verdicts
from . import files, place_of_saves, saves
from .compare import Trace, steps_of
from .orders import Orders
from .over_sites import SAVE_S, SAVE_STEPS
from .verdict import SITES, TORCHRUN
from .watching import Start

QUIET_S = 1.0


def _train(orders: Orders, start: Start, guide: Trace, more: Sequence[str] = (),
           awaited: str = "", watch: Callable[[], None] = lambda: None) -> None:
    """Trains until the halt. awaited: a folder in which a save may still be under way."""
    for rank, own in enumerate(guide):
        write_json(start.folder / files.GUIDE.format(rank), own)
    settings = {**orders.settings, "ranks": [site["ranks"] for site in orders.sites]}
    variables = {**orders.variables, "VIADUCT_LOOP": json.dumps(settings),
                 "PYTHONPATH": os.pathsep.join(filter(None, [HOOK, os.environ.get("PYTHONPATH")]))}
    with starts.under_torchrun(
            orders, start.folder, [*map(orders.views[0].moved, orders.command), *more], variables,
            before=["env", f"TORCHELASTIC_RESTART_COUNT={start.folder.name}"]) as process:
        def check() -> None:
            watch()
            if (code := process.poll()) is not None:
                failure = starts.first_failure(start.folder, code)
                raise Over(verdicts.cause(*failure) if code else "")

        start.await_halt(check)
        listing = None
        while awaited and listing != (listing := saves.in_folder(awaited)):
            time.sleep(QUIET_S)
            start.look()


def _resume_args(orders: Orders, root: str) -> list[str]:
    words = list(map(orders.views[0].moved, orders.settings["torchrun"]["resume_args"]))
    with contextlib.suppress(resume.NoMatch):
        return resume.expand(words, Path(root), saves.in_folder(root))
    return []       # as in a run


def until_save(orders: Orders) -> dict[str, Any]:
    """Runs the leg that looks for the first save, and returns the fields of its verdict.Leg."""
    orders.views[0].enter()
    say("training under plain torchrun until the program saves")
    start, began_s = orders.start(0), time.monotonic()

    def halt_if_done() -> None:
        nonlocal began_s
        began_s = began_s if start.step else time.monotonic()
        waited = max(start.step / SAVE_STEPS, (time.monotonic() - began_s) / SAVE_S)
        seen = place_of_saves.sighted(orders.folder)
        if waited > orders.steps or (seen and seen.has_optimizer):
            start.halt_after(1)

    try:
        _train(orders, start, [], watch=halt_if_done)
    except Over as why:
        return {"error": str(why), "has_ended": not str(why)}
    return {}


def run(orders: Orders) -> dict[str, Any]:
    """Runs the leg, and returns the fields of its verdict.Leg."""
    view, sites, copied = orders.views[0], orders.legs()[SITES], 0
    root, steps = view.copy + view.saves, steps_of(sites.first)
    view.enter()
    try:
        if orders.folder.name == TORCHRUN:
            say("training under plain torchrun")
            # It goes beyond a failure or an end over the sites, to see whether it has one too.
            steps = max(steps, sites.saved + steps_of(sites.second))
            steps += orders.steps if sites.error else sites.has_ended
            _train(orders, orders.start(0, steps), sites.training)
            return {}
        say("something differs; training under plain torchrun again"
            + ", with the same restart" * bool(sites.copied))
        before = saves.in_folder(root)
        _train(orders, orders.start(0, steps), sites.first, awaited=root)
        if sites.copied and saves.in_folder(root) != before:
            copied = sites.copied
            _train(orders, orders.start(1, orders.steps), sites.second, _resume_args(orders, root))
    except Over as why:
        return {"copied": copied, "error": str(why), "has_ended": not str(why)}
    return {"copied": copied}
