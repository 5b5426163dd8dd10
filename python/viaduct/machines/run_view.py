"""What the relay knows of its run: from the run directory, `viaduct status` and Slurm."""
from __future__ import annotations

import json
import math
import os
import re
import subprocess
import time
from pathlib import Path
from typing import Any

from ..common import fresh
from .records import Records, Start

STATUS_S = 3        # between two questions
QUEUE_S = 60
SEEN_S = 30         # a run counts as live for so long after a sign of its supervisor
ANSWER_S = 60


def _output(*argv: str | Path) -> str | None:
    try:
        done = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True,
                              errors="replace", timeout=ANSWER_S, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return None
    return None if done.returncode else done.stdout


def _text(path: str) -> str:
    try:
        return fresh.read_text(Path(path))
    except OSError:
        return ""


class RunView:
    """One thread calls look(), another one ask(), and the sites read the members."""

    def __init__(self, records: Records, program: Path) -> None:
        self._records, self.program = records, program
        self.start: Start | None = None
        self.status: dict[str, Any] = {}
        self.gateway: str | None = None     # HOST:PORT
        self.has_ended = False
        self.has_slurm_job = bool(_text("slurm/id"))        # in the queue, or running
        self._seen = self._asked_slurm = self._answered = -math.inf
        self._beat = _text("state/owner")

    @property
    def is_live(self) -> bool:
        return self.status.get("status") == "running" or time.monotonic() < self._seen + SEEN_S

    @property
    def trains(self) -> bool:
        return self.status.get("phase") in ("starting", "running")

    def look(self) -> None:
        start = self._records.start()
        self.has_ended = self._records.is_deleted() or self._records.read("ended") is not None
        if start and (not self.start or start.id != self.start.id):
            self.status, self.start = {}, start
            self._seen = -math.inf if start.is_queued else time.monotonic()
        if (beat := _text("state/owner")) != self._beat:
            self._beat, self._seen = beat, time.monotonic()
        found = re.match(r"tls:([\w.:\[\]-]+:\d+)", _text("state/coordinator.addr"))
        self.gateway = found[1] if found else None

    def ask(self) -> None:
        if answer := _output(self.program, "status", "--json", "."):
            self.status, self._answered = json.loads(answer), time.monotonic()
        elif time.monotonic() > self._answered + ANSWER_S:
            self.status = {}
        if self.is_live:
            self.has_slurm_job, self._asked_slurm = bool(_text("slurm/id")), time.monotonic()
        elif self.has_slurm_job and time.monotonic() > self._asked_slurm + QUEUE_S:
            self._asked_slurm = time.monotonic()
            jobs = _output("squeue", "--noheader", f"--user={os.getuid()}", "--format=%F")
            self.has_slurm_job = jobs is None or _text("slurm/id").strip() in jobs.split()

    def newest_copy(self) -> dict[str, Any] | None:
        """In the run directory, as `viaduct ckpt ls --json` has it."""
        copies = json.loads(_output(self.program, "ckpt", "ls", "--json", ".") or "[]")
        return max((copy for copy in copies if copy["published"]), key=order, default=None)


def order(copy: dict[str, Any] | None) -> tuple[int, int]:
    return (copy["generation"], copy["step"]) if copy else (-1, -1)
