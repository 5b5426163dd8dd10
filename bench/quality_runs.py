"""Makes the runs of bench/quality.py over loopback, and keeps each in a folder of its own."""
from __future__ import annotations

import collections
import fcntl
import hashlib
import json
import math
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parents[1]
SCRIPT = ROOT / "bench/quality_script.py"
TRIES = 3       # a machine that stalls for minutes can end a run
DAY_S = 86400
Json = dict[str, Any]


class Job(NamedTuple):
    """What the script is told."""

    steps: int
    batch: int          # rows of all sites
    context: int
    width: int
    layers: int
    held_back: int      # rows
    lr: float
    data: str = ""
    optimizer: str = "adamw"    # or muon; sgd trains the CNN
    first_weights: str = ""
    seed: int = 1
    sites: int = 1
    rate_share: float = 1.0


class Enough(Exception):
    """The runs that were asked for are made."""


def viaduct_run(folder: Path, spec: Json) -> Json:
    """Starts or resumes the run in the folder, and returns its report. An interrupt saves it."""
    (folder / "job.yaml").write_text(json.dumps(
        {"viaduct": "v1", "parallel": "script", "export": None, **spec}))
    report = folder / "run/report.json"
    if not report.exists():
        shutil.rmtree(folder / "run", ignore_errors=True)
    path = f"{ROOT / 'build/venv-oracle/bin'}:{os.environ['PATH']}"
    with (folder / "log").open("a") as log:
        process = subprocess.Popen(
            [ROOT / "viaduct", "run", "job.yaml", "--dir", "run", *["--resume"] * report.exists()],
            cwd=folder, env={**os.environ, "PATH": path}, stdin=subprocess.DEVNULL, stdout=log,
            stderr=log)
        try:
            process.wait()
        finally:
            process.terminate()
            process.wait()
    return json.loads(report.read_text()) if report.exists() else {}


def _spec(folder: Path, job: Job, between: Json) -> Json:
    """No time is measured, so no deadline may end a run on a busy machine."""
    between = dict(between)
    parallel = between.pop("parallel", "script")
    seals = {"checkpoint": {"every": 1500, "ram_every": 300, "keep": 1}}
    return {
        "name": "quality", "parallel": parallel, **(seals if parallel == "script" else {}),
        "worker": {"program": str(SCRIPT), "grace": "1d",
                   "args": [str(folder), json.dumps(job._asdict()), parallel]},
        "sync": {"between": {**between, "wait": "forever"}},
        "coordinator": {"silence_seconds": DAY_S, "start_seconds": DAY_S,
                        "step_timeout": "forever"},
        "sites": [{"name": name, "ranks": 1, "gpus": 0} for name in "abcdefgh"[:job.sites]]}


def _train_alone(folder: Path, job: Job) -> Json:
    if subprocess.call([ROOT / "build/venv-oracle/bin/python", SCRIPT, folder,
                        json.dumps(job._asdict()), "alone"],
                       env={**os.environ, "PYTHONPATH": str(ROOT / "python")}):
        raise RuntimeError(f"the training in {folder} has failed")
    return {**json.loads((folder / "loss.json").read_text()), "notices": {}, "events": {}}


def _train_in_run(folder: Path, job: Job, between: Json) -> Json:
    if between.get("parallel") == "torchrun":       # that program has no saves
        shutil.rmtree(folder / "run", ignore_errors=True)
    for _ in range(TRIES):
        report = viaduct_run(folder, _spec(folder, job, between))
        if report.get("status") == "completed":
            result = json.loads((folder / "loss.json").read_text())
            break
        if report.get("status") == "failed" and re.search(r"\bNaN\b", str(report.get("error"))):
            result = {"loss": math.inf}
            break
    else:
        raise RuntimeError(f"a run has failed {TRIES} times; see {folder / 'log'}")
    events = map(json.loads, (folder / "run/events.jsonl").read_text().splitlines())
    return {**result,
            "notices": collections.Counter(each["kind"] for each in report.get("notices", ())),
            "events": collections.Counter(each["event"] for each in events)}


def _train(folder: Path, job: Job, between: Json) -> Json:
    """Trains in one plain process if `between` is empty."""
    cpu_before_s = sum(os.times()[2:4])
    result = _train_in_run(folder, job, between) if between else _train_alone(folder, job)
    return {**result, "job": job._asdict(), "between": between,
            "cpu_s": round(sum(os.times()[2:4]) - cpu_before_s, 1)}     # since the last stop


class Runs:
    def __init__(self, folder: Path, most_new: float) -> None:
        self._folder, self._left = folder, most_new
        self.used: dict[Path, Json] = {}
        folder.mkdir(parents=True, exist_ok=True)
        self._held = (folder / "lock").open("a")
        try:
            if most_new:
                fcntl.flock(self._held, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"the benchmark runs already in {folder}; `--runs 0` prints its results")

    def folder_of(self, job: Job, between: Json) -> Path:
        """Independent of where the files are, so that results can move to another machine."""
        job = job._replace(data=Path(job.data).name,
                           first_weights=Path(job.first_weights).parent.name)
        text = json.dumps([job, between], sort_keys=True)
        return self._folder / hashlib.sha256(text.encode()).hexdigest()[:12]

    def result(self, job: Job, between: Json) -> Json:
        folder = self.folder_of(job, between)
        if not (folder / "result.json").exists():
            if self._left <= 0:
                raise Enough
            self._left -= 1
            folder.mkdir(exist_ok=True)
            print(f"trains in {folder}", file=sys.stderr, flush=True)
            (folder / "partial").write_text(json.dumps(_train(folder, job, between)))
            (folder / "partial").replace(folder / "result.json")
            shutil.rmtree(folder / "run/ckpt", ignore_errors=True)
        self.used[folder] = json.loads((folder / "result.json").read_text())
        return self.used[folder]
