"""A leg with `viaduct run`: it trains until a save has its copy, kills a rank, and goes on."""
from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

from ...common.rehearsal import starts
from ...common.rehearsal.files import read_lines, write_json
from ...common.rehearsal.starts import Over, say
from ...common.rehearsal.verdict import counted
from .. import processes
from ..folder.saves import resume
from . import files, lending, pinned, saves
from .orders import Orders
from .verdict import ACROSS, INSIDE, SITES, SLOW_LINK
from .watching import Start

# For each of --steps, the program gets so many steps and seconds to begin its first save.
SAVE_STEPS, SAVE_S = 128, 20.0
COPY_FACTOR = 4     # and so many times as long once it has begun
OWN_NOTICES = ("restarted", "folder_set_aside")     # the kill causes them
VOTING_STEPS = 5    # a call of sync.between.keep_inside still crosses in these
TITLES = {SLOW_LINK: "training once more, with the codec and the local steps of the spec",
          INSIDE: "training with sync.between.keep_inside",
          ACROSS: "training without sync.between.keep_inside", **lending.TITLES}


class _Run:
    def __init__(self, orders: Orders, process: subprocess.Popen[bytes]) -> None:
        self._orders, self._process, self.folder = orders, process, orders.folder / "run"
        self.copied = self._tried = self._kills = 0
        self._has_export = False    # one is passed over; a second suggests a wrong pattern
        self._saved_ns = 0      # the time of the last file before the kill

    def events(self, kind: str) -> list[dict[str, Any]]:
        return [each for each in read_lines(self.folder / "events.jsonl")
                if each["event"] == kind]

    def _check(self) -> None:
        code = self._process.poll()
        if deaths := self.events("dead")[self._kills:]:
            raise Over(deaths[0]["text"])
        if code is not None:
            error = starts.error_of_run(self._orders.folder) or f"exit code {code}"
            raise Over(error if code else "")

    def _newest_copy(self) -> int:
        return int(max((each["step"] for each in self.events("checkpoint")), default=0))

    def _has_copy(self) -> bool:
        step = self._newest_copy()
        copies = [self.folder / f"ckpt/{site['name']}/step-{step:08d}"
                  for site in self._orders.sites]
        if step == self._tried or not all(each.exists() for each in copies):
            return False
        self._tried = step
        if not saves.is_in_copy(copies[0]):
            return False
        if not self._has_export and saves.is_export(copies[0], self._pattern()):
            self._has_export = True
            return False
        return True

    def _pattern(self) -> str:
        view = self._orders.views[0]
        words = [os.path.join(view.working, word.rpartition("=")[2])
                 for word in self._orders.settings["torchrun"]["resume_args"] if "{" not in word]
        return resume.pattern_in(words, Path(view.saves))

    def _await_copy(self, start: Start) -> bool:
        began_s, patience = time.monotonic(), self._orders.steps
        while not self._has_copy():
            start.look()
            self._check()
            if not start.step:
                began_s = time.monotonic()
            if any(each.get("has_saved") for each in start.progress):
                patience = COPY_FACTOR * self._orders.steps
            if max(start.step / SAVE_STEPS, (time.monotonic() - began_s) / SAVE_S) > patience:
                return self._has_export
        return True

    def train(self, first: Start) -> None:
        first.await_halt(self._check)

    def rehearse(self, first: Start) -> None:
        orders, has_copy = self._orders, self._await_copy(first)
        first.look()
        # The step after the save shows what the restart must restore.
        first.halt_after(max(first.step, self._own_step(first) + 1))
        first.await_halt(self._check)
        if not has_copy:
            return
        self.copied, self._kills = self._own_step(first), 1
        rank = max(rank for rank, each in enumerate(first.progress) if each)
        say(f"the save of step {self.copied} has its copy; killing rank {orders.ranks[rank]}, and "
            f"resuming for {orders.steps} steps")
        self._saved_ns = max((time_ns for _, time_ns in self._saved()), default=0)
        second = orders.start(1, orders.steps)
        processes.send(first.progress[rank]["name"], signal.SIGKILL)
        second.await_halt(self._check)

    def _saved(self) -> list[tuple[str, int]]:
        return [(path, entry.mtime_ns) for view in self._orders.views
                for path, entry in saves.in_folder(str(view.from_outside(view.saves))).items()]

    def pinned_save(self) -> pinned.Pinned | None:
        view, words = self._orders.views[0], self._orders.settings["torchrun"]["resume_args"]
        later = {path for path, time_ns in self._saved() if time_ns > self._saved_ns}
        return pinned.find(words, view.working, view.saves, self.copied, later)

    def _own_step(self, first: Start) -> int:
        """Gives the newest copy's step without the empty steps, which only the run counts."""
        copy = self._newest_copy()
        return max((each["step"] for each in self._orders.trace(first.folder)[0]
                    if each["run_step"] < copy), default=0)


def run(orders: Orders) -> dict[str, Any]:
    """Runs the leg, and returns the fields of its verdict.Leg."""
    leg, count = orders.folder.name, len(orders.ranks)
    is_exact = leg == SITES
    say(f"training with {counted(count, 'rank')} until a save has its copy at each site"
        if is_exact else TITLES[leg])
    folder = orders.settings["torchrun"]["folder"].replace("$", "$$")
    words = ["encryption=null", f"checkpoint={json.dumps({'folder': folder})}",
             "sync.between={wait: forever}" if is_exact else "sync.between.wait=forever",
             *["sync.between.keep_inside=null"] * (leg == ACROSS)]
    has_kill, outcome = leg not in (INSIDE, ACROSS, *lending.LEGS), dict[str, Any]()
    first = orders.start(0, 0 if has_kill else
                         orders.steps + VOTING_STEPS * (leg not in lending.LEGS))
    if leg in lending.LEGS:
        words[-1] = lending.override(leg, orders.settings["torchrun"]["lend"], len(orders.sites))
    if leg == lending.LENT:     # it takes the other leg's gradients, so rounding cannot grow
        for rank, updates in enumerate(orders.legs()[lending.EQUAL].first):
            write_json(first.folder / files.GUIDE.format(rank), updates)
    with starts.over_sites(orders, orders.folder, words, orders.variables) as process:
        own = _Run(orders, process)
        try:
            (own.rehearse if has_kill else own.train)(first)
        except Over as why:
            outcome.update(error=str(why), has_ended=not str(why))
    shutil.rmtree(own.folder / "ckpt", ignore_errors=True)      # large, and not encrypted
    notes = [each["text"] for each in own.events("notice") if each["kind"] not in OWN_NOTICES]
    return {**outcome, "copied": own.copied, "notes": list(dict.fromkeys(notes)),
            "pinned": own.pinned_save() or (),
            "has_lent": any(each["kind"] == "lend/shares" for each in own.events("notice")),
            "has_kept": any(each["kind"] == "local-steps/inside" for each in own.events("notice"))}
