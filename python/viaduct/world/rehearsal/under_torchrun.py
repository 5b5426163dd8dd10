"""A leg under plain torchrun: it makes the steps of the sites, with or without their restart."""
from __future__ import annotations

import contextlib
import json
import os
import re
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Callable

from ..entry.command import HOOK
from ..folder.saves import resume
from ..parent import verdicts
from . import files, place_of_saves, saves
from .compare import Trace, steps_of
from .orders import Orders
from .over_sites import SAVE_S, SAVE_STEPS
from .verdict import SITES, TORCHRUN
from .watching import Over, Start, running, say

QUIET_S = 1.0
_ROOT_CAUSE = re.compile(r"Root Cause.*?local_rank: (\d+).*?exitcode *: (-?\d+)", re.DOTALL)


def _command(orders: Orders, start: Start, more: Sequence[str]) -> list[str]:
    """Gives the hook only to the ranks, so that torchrun itself stays as it is."""
    program = list(map(orders.views[0].moved, orders.command))
    variables = {**orders.variables,
                 "PYTHONPATH": os.pathsep.join(filter(None, [HOOK, os.environ.get("PYTHONPATH")])),
                 "TORCHELASTIC_RESTART_COUNT": start.folder.name}
    if any(site.get("gpus") == 0 for site in orders.sites):
        variables["CUDA_VISIBLE_DEVICES"] = ""
    return [sys.executable, "-m", "viaduct.common.plain_torchrun", str(len(orders.ranks)),
            f"--log-dir={start.folder}", "--redirects=3", "--", "env",
            *map("=".join, variables.items()),
            *[sys.executable] * program[0].endswith(".py"), *program, *more]


def _cause(start: Start, code: int) -> str:
    output = (start.folder / "terminal.txt").read_text(errors="replace")
    if first := _ROOT_CAUSE.search(output):
        logs = sorted(start.folder.glob(f"*/attempt_0/{first[1]}/std*.log"), reverse=True)
        code, output = int(first[2]), "".join(each.read_text(errors="replace") for each in logs)
    return verdicts.cause(code, output)


def _train(orders: Orders, start: Start, guide: Trace, more: Sequence[str] = (),
           awaited: str = "", watch: Callable[[], None] = lambda: None) -> None:
    """Trains until the halt. awaited: a folder in which a save may still be under way."""
    for rank, own in enumerate(guide):
        files.write(start.folder / files.GUIDE.format(rank), own)
    settings = {**orders.settings, "ranks": [site["ranks"] for site in orders.sites]}
    env = {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "=lo", **os.environ,
           "VIADUCT_LOOP": json.dumps(settings)}
    with running(_command(orders, start, more), env, start.folder / "terminal.txt") as process:
        def check() -> None:
            watch()
            if (code := process.poll()) is not None:
                raise Over(_cause(start, code) if code else "")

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
