"""Runs an own loop with `viaduct run`. Its ranks die and halt as VIADUCT_REHEARSAL tells them."""
from __future__ import annotations

import json
import shutil
import time
from pathlib import Path
from typing import Any, NamedTuple

from ...common.rehearsal import orders, starts
from ...common.rehearsal.files import read_lines
from .traces import Trace

# The processes of a rank. Each has its own trace, the file SITE-RANK.LIFE.
FIRST, AFTER_KILL, AFTER_RESUME = range(3)


class Orders(orders.Orders):
    def __init__(self, given: dict[str, Any]) -> None:
        super().__init__(given)
        self.seed: int = given["seed"]
        self.sources: str = given["sources"]        # the override that leaves this machine's
        if not self.sources:
            raise orders.Refusal(f"this machine counts as site {self.settings['home']}, which may "
                                 "read none of data.sources")
        # A framework's state has the paths of its files, so all runs use one folder for those.
        self.output = self.top / "output"


class Leg(NamedTuple):
    """One `viaduct run`, in NAME/run, with its traces in NAME."""

    name: str
    halt: int
    kernels: str = ""   # "strict" or "lenient"; "": a timed leg, with the seals of the spec
    kill: int = 0
    life: int = FIRST
    compared: str = ""  # the folder for its updates; it then has no codec and no local steps

    @property
    def last_life(self) -> int:
        return AFTER_KILL if self.kill else self.life


def _files(given: Orders, leg: Leg, life: int) -> dict[str, Path]:
    return {rank: given.top / leg.name / f"{rank.replace('/', '-')}.{life}" for rank in given.ranks}


def read(given: Orders, leg: Leg, life: int = FIRST) -> Trace:
    return {rank: read_lines(file) for rank, file in _files(given, leg, life).items()}


def run(given: Orders, leg: Leg) -> None:
    """Trains until all ranks have halted, and stops the run. Raises Over if it ends before."""
    folder = given.top / leg.name
    folder.mkdir(exist_ok=True)
    if leg.life == FIRST:
        shutil.rmtree(given.output, ignore_errors=True)
    told = {"folder": str(folder), "output": str(given.output), "life": leg.life, "kill": leg.kill,
            "halt": leg.halt, "compare": leg.compared and str(given.top / leg.compared),
            **({"kernels": leg.kernels} if leg.kernels else {"timed": leg.halt})}
    # With rare seals, a restart would go back to the first step and show nothing.
    every = 1 if leg.kernels else given.settings["checkpoint"]["ram_every"]
    words = [given.sources, "train.batch=null",
             f"checkpoint={{ram_every: {every}}}" if every else "checkpoint={}",
             "sync.between={wait: forever}" if leg.compared else "sync.between.wait=forever",
             *["--resume"] * (leg.life == AFTER_RESUME)]
    marks = [Path(f"{file}.halted") for file in _files(given, leg, leg.last_life).values()]
    variables = {"VIADUCT_REHEARSAL": json.dumps(told)}
    with starts.over_sites(given, folder, words, variables) as process:
        while not all(each.exists() for each in marks):
            if process.poll() is not None:
                raise starts.Over(starts.error_of_run(folder))
            time.sleep(starts.LOOK_S)
        process.terminate()
        process.wait()      # the checkpoint of a large model may take any time
