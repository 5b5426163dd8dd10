"""The parts of features.py that time the commands for a run."""
from __future__ import annotations

import functools
import json
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from features_table import SCALES, Cost, Job, Loopback, Table, command
from one_world import HERE, PATIENCE_S, VIADUCT, harness

SCRIPT = HERE / "features_run_script.py"
USUAL_BYTES, USUAL_STEPS = 31_000_000, 5_300
SETTLING_S = 1.5        # for the first saves of a start


def train_alone(folder: Path, *arguments: object) -> Path:
    """Lets one rank do that job of the script, and returns the run."""
    (folder / "job.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "bench", "parallel": "torchrun", "export": None,
        "worker": {"program": str(SCRIPT), "args": list(map(str, arguments)),
                   "folder": str(folder)},
        "checkpoint": {"folder": "out"}, "log": {"mask": {"email": r"[\w.]+@[\w.]+"}},
        "sites": [{"name": "a", "via": "local", "ranks": 1}]}))
    command(VIADUCT, "run", "job.yaml", "--dir", "run", cwd=folder)
    return folder / "run"


class Endless(Job):
    """Has a site that joins. Its methods begin a start of the program, or end one."""

    def __init__(self, base_bytes: int) -> None:
        super().__init__(Loopback())
        self._witness, self._run = self.folder / "starts", self.folder / "run"
        self._witness.touch()
        (self.folder / "code").mkdir()
        self.script = Path(shutil.copy(SCRIPT, self.folder / "code"))
        self._arguments = ["endless", str(self._witness), str(base_bytes)]
        address = f"127.0.0.1:{harness.free_ports(1)[0]}"
        (self.folder / "job.yaml").write_text(json.dumps({
            "viaduct": "v1", "name": "starts", "parallel": "torchrun", "export": None,
            "worker": {"program": str(self.script), "args": self._arguments, "resume_args": []},
            "checkpoint": {"folder": "out"}, "coordinator": {"listen": address, "address": address},
            "sites": [{"name": "a", "via": "local", "ranks": 1, "threads": 1},
                      {"name": "b", "via": "join", "ranks": 1, "threads": 1,
                       "token": "reusable"}]}))

    def until_step(self, begin: Callable[[], object]) -> Cost:
        def starts() -> list[float]:
            return [each["at_s"] for each in harness.json_lines(self._witness)]
        count, began_s = len(starts()), time.monotonic()
        begin()
        harness.wait_for(lambda: len(starts()) > count, PATIENCE_S, running=self.processes)
        return Cost(starts()[count] - began_s)

    def settle(self) -> None:
        harness.wait_for(lambda: list(self.folder.glob("join/ckpt/b/step-*")), PATIENCE_S,
                         running=self.processes)
        time.sleep(SETTLING_S)

    def run(self, *options: str) -> None:
        self._spawn(0, VIADUCT, "run", "job.yaml", "--dir", self._run, *options)
        self.join()

    def join(self) -> None:
        token = self._run / "state/tokens/b.token"
        harness.wait_for(token.exists, PATIENCE_S, running=self.processes)
        self._spawn(1, VIADUCT, "join", "--token", token, "--dir", self.folder / "join",
                    "--patience", 1)

    def apply(self) -> None:
        with self.script.open("a") as script:
            script.write("# edited\n")
        command(VIADUCT, "apply", self._run)

    def plain(self) -> None:
        self._spawn(0, sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2",
                    "--standalone", "--local-addr=127.0.0.1", self.script, *self._arguments)

    def end_newest(self) -> None:
        (process := self.processes.pop()).terminate()
        process.wait()

    def stop(self) -> None:
        command(VIADUCT, "stop", self._run)
        while self.processes:
            self.processes.pop().wait()


def _start_in_each_way(base_bytes: int) -> dict[str, Cost]:
    with Endless(base_bytes) as job:
        job.until_step(job.run)
        job.settle()
        costs = {"apply": job.until_step(job.apply)}
        job.settle()
        job.end_newest()
        for name in "join", "far":
            shutil.rmtree(job.folder / name)
        costs["join with an empty disk"] = job.until_step(job.join)
        job.settle()
        job.stop()
        costs["resume"] = job.until_step(lambda: job.run("--resume"))
        job.stop()
        costs["torchrun"] = job.until_step(job.plain)
        job.end_newest()
    return costs


def starts(table: Table) -> None:
    for base_bytes in (USUAL_BYTES * scale for scale in SCALES):
        turns = [_start_in_each_way(base_bytes) for _ in range(table.given.turns or 1)]
        baseline = {"a start of torchrun": [each.pop("torchrun") for each in turns]}
        for feature in turns[0]:
            table.show(feature, f"{base_bytes / 1e6:.0f} MB", [each[feature] for each in turns],
                       baseline)


def long_run(table: Table) -> None:
    for steps in (USUAL_STEPS * scale for scale in SCALES):
        with tempfile.TemporaryDirectory() as name:
            run = train_alone(Path(name), "long", steps)
            for words, baseline, theirs in (
                    (["status"], "cat report.json", ["cat", run / "report.json"]),
                    (["logs"], "sort of the logs", ["sort", *run.glob("log/*.*")]),
                    (["logs", "--level", "warn"], "grep of the logs",
                     ["grep", "-rE", "warn|error|Traceback|step 1:", run / "log"]),
                    (["report"], "cat report.html", ["cat", run / "report.html"])):
                table.compare(" ".join(words), f"{steps} steps", 5,
                              functools.partial(command, VIADUCT, *words, run),
                              {baseline: functools.partial(command, *theirs)})
