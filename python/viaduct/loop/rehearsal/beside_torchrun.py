"""Compares the updates and the time of an own loop with those under plain torchrun.

Each has a run of its own over the sites, so that recording cannot change the verdict on restarts.
"""
from __future__ import annotations

import json
import re
import shutil
import statistics
import subprocess
from pathlib import Path
from typing import Any

from ...common.rehearsal import starts
from ...common.rehearsal.files import GRADIENTS_FOLDER, read_json, read_lines
from ...common.rehearsal.starts import Over, say
from ...common.rehearsal.verdict import PARTS, Result, counted
from ..checks.torchrun_compare import compare, read_run
from . import advice, legs
from .legs import Leg, Orders

NO_SOURCES = "torchrun knows neither the shares nor the residency of data.sources"
ERROR_LINE = re.compile(r"^(?:\[rank\d+\]: )?([\w.]*(?:Error|Exception)\b.*)", re.MULTILINE)
ASKS_FOR_SITE = re.compile(rb"\.site\b|VIADUCT_SITE")
ERROR_CHARS = 300
CPU_DEFAULTS = {"ACCELERATE_USE_CPU": "true"}       # else Accelerate lets each rank train alone


def train(orders: Orders, folder: Path, patience_s: float, is_timed: bool = False) -> str:
    """Runs the script under torchrun, and returns why it did not get through, or nothing."""
    say(f"training under plain torchrun, with {counted(len(orders.ranks), 'rank')}")
    told = {"compare": str(folder), "output": str(folder / "output"), "torchrun": True,
            "timed": is_timed}
    variables = {"VIADUCT_REHEARSAL": json.dumps(told), "VIADUCT_SEED": str(orders.seed)}
    with starts.under_torchrun(orders, folder, orders.command, variables, working=orders.working,
                               cpu_defaults=CPU_DEFAULTS) as process:
        try:
            if not process.wait(patience_s):
                return ""
        except subprocess.TimeoutExpired:
            return "the script did not get through its steps in time"
    code, output = starts.first_failure(folder, process.returncode)
    error = ERROR_LINE.search(output)
    return f"the script fails: {error[1][:ERROR_CHARS] if error else f'exit code {code}'}"


def updates(orders: Orders, calm: Leg, patience_s: float) -> Result:
    """Gives the field `torchrun` of the result."""
    if len(orders.sites) < 2:
        return {"verdict": "skipped", "why": "one site is one torchrun job"}
    if "sources" in orders.settings:
        return {"verdict": "skipped", "why": NO_SOURCES}
    folder = orders.top / "torchrun"
    (folder / GRADIENTS_FOLDER).mkdir(parents=True)
    say("recording each update, without codec and local steps")
    try:
        legs.run(orders, calm._replace(name="exact", compared=folder.name))
        failure = train(orders, folder, patience_s)
    except Over as why:
        return {"verdict": "unknown",
                "why": f"the script fails while its updates are recorded: {why}"}
    finally:
        shutil.rmtree(folder / GRADIENTS_FOLDER)
    scripts = [Path(orders.working, word) for word in orders.command if word.endswith(".py")]
    result = compare({orders.ranks[rank]: (found, read_lines(folder / f"{rank}.torchrun"))
                      for rank, found in enumerate(read_run(folder, len(orders.ranks)))}, failure,
                     any(each.is_file() and ASKS_FOR_SITE.search(each.read_bytes())
                         for each in scripts))
    return {**result, "way_out": advice.ONE_SITE} if result["verdict"] == "differs" else result


def _clocks(folder: Path, side: str, ranks: int) -> list[dict[str, Any]]:
    """Reads what checks/step_clock.py has written, if it has done so at each rank."""
    clocks = [read_json(folder / f"{rank}.{side}") for rank in range(ranks)]
    return clocks if all(clocks) else []


def times(orders: Orders, steps: int, patience_s: float) -> Result:
    """Gives the field `step_seconds` of the result."""
    if "sources" in orders.settings:
        return {"why": NO_SOURCES}
    folder = orders.top / "times"
    folder.mkdir()
    say("timing the steps of one site, without codec and local steps")
    try:
        legs.run(orders, Leg("timed", steps, compared=folder.name))
    except Over as why:
        return {"why": f"the script fails while its updates are timed: {why}"}
    run = _clocks(folder, "sites", len(orders.ranks))
    if not run or not all(each["steps"] for each in run):
        return {"why": "the script made too few updates of its weights"}
    failure = train(orders, folder, patience_s, is_timed=True)
    plain = _clocks(folder, "torchrun", len(orders.ranks))

    def means(side: list[dict[str, Any]]) -> dict[str, float]:
        return {name: statistics.fmean(each["seconds"][i] / of_run["steps"]
                                       for each, of_run in zip(side, run))
                for i, name in enumerate(PARTS)}

    other = {"torchrun": means(plain)} if plain else {
        "why": f"under torchrun, {failure or 'the script makes fewer steps'}"}
    return {"steps": run[0]["steps"], "viaduct": means(run), **other}
