"""Takes the orders of cli/rehearsal/rehearse_legs.c, and answers them. No torch.

An answer is a result with its text, or has one of these keys:

    leg      the call that must follow, whose orders also get the other keys of this answer
    refusal  why the spec cannot be rehearsed
    failure  why the program fails undisturbed; it may then get another try with more ranks
    error    why the rehearsal could not go on
"""
from __future__ import annotations

import json
import signal
import sys
from pathlib import Path
from typing import Any, Callable, NoReturn

from ... import console
from . import verdict
from .files import read_json, write_json


class Refusal(Exception):
    """The spec cannot be rehearsed here."""


class Orders:
    def __init__(self, given: dict[str, Any]) -> None:
        self.top = Path(given["folder"])        # has spec.yaml, and a folder for each leg
        self.steps: int = given["steps"]
        self.viaduct: str = given["viaduct"]
        self.python: str = given["python"]
        self.command: list[str] = [given["program"], *given["args"]]
        self.working: str = given["working"]
        self.here: str = given["here"]          # where the user has typed the command
        self.settings = json.loads(given["settings"])       # VIADUCT_LOOP
        # This process has the variables of a rank. These are the user's values of them, or None.
        self.outer: dict[str, str | None] = given["outer"]
        self.sites: list[dict[str, Any]] = given["sites"]
        self.ranks = [f"{site['name']}/{rank}" for site in self.sites
                      for rank in range(site["ranks"])]


def _end(number: int, _frame: object) -> NoReturn:
    signal.signal(number, signal.SIG_IGN)       # the ranks must end before their folders
    sys.exit(128 + number)


def serve(path: Path, run: Callable[[dict[str, Any]], verdict.Result]) -> None:
    """Calls `run` with the orders in that file, and writes answer.json beside it."""
    console.guard()
    signal.signal(signal.SIGTERM, _end)
    given = read_json(path)
    try:
        answer = run(given)
    except Refusal as why:
        answer = {"refusal": str(why)}
    if "verdict" in answer:
        result = {"hints": [], "sites": given["sites"], **answer}
        if not verdict.passes(result):
            result["folder"] = given["folder"]
        answer = {"result": result, "passes": verdict.passes(result), "text": verdict.text(result)}
    write_json(path.with_name("answer.json"), answer)
