"""Starts the systems of bench/slow_links.py at two sites, and lets them train."""
from __future__ import annotations

import contextlib
import itertools
import json
import os
from pathlib import Path
from typing import NamedTuple

import one_world
import peers
from one_world import Json, compare

ENVIRONMENT = {"TORCHFT_USE_OTEL": "false", "OTEL_SDK_DISABLED": "true"}
MODEL = {"width": 64, "layers": 2, "context": 32, "held_back": 2048}


class Link(NamedTuple):
    mbits: float
    rtt_ms: float


class Result(NamedTuple):
    seconds: list[float]    # until each count of steps, at the slower site
    loss: float | None


class Job(peers.Job):
    script = torchft_script = Path(__file__).with_name("program.py")

    def start(self, setting: Json, port: int) -> None:
        if setting["system"] == "torchft":
            self.start_torchft(port)
        elif "between" in setting:
            self.viaduct(port, None, sync={"between": setting["between"]},
                         parallel="script" if setting["system"] == "own loop" else "torchrun")
        else:
            self.torchrun(port)


class Jobs(contextlib.ExitStack):
    """A job stays alive for further trainings, which saves its imports. link None: no limit."""

    def __init__(self, link: Link | None, text: str) -> None:
        super().__init__()
        os.environ.update(ENVIRONMENT)
        self._text, self._ports = text, itertools.count(one_world.FIRST_PORT)
        self._sites = self.enter_context(
            compare.FarSites(link.mbits, link.rtt_ms / 2) if link else compare.Sites())
        self._jobs: dict[str, Job] = {}

    def train(self, setting: Json, seed: int, steps: int, stop: int | None = None) -> Result:
        """Makes a training of `steps` steps, or only its first `stop` steps."""
        key = json.dumps([setting["system"] == "torchft", setting.get("between")])
        if key not in self._jobs:
            self._jobs[key] = self.enter_context(Job(self._sites))
            self._jobs[key].start(setting, next(self._ports))
        task = {**MODEL, "text": self._text, "seed": seed, "steps": steps, "lr": setting["lr"],
                "batch": setting["batch"]}
        first, second = sorted(self._jobs[key].ask(task, setting, stop or steps),
                               key=lambda answer: answer["site"])
        if setting["system"] == "own loop":     # a process joins only one run
            self._jobs.pop(key).close()
        return Result(list(map(max, first["seconds"], second["seconds"])), first["loss"])
