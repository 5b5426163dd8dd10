"""One run with preemptions, a machine that computes NaN and poisoned data; and then its replay.

This program acts as a scheduler: it only starts machines, with empty disks and reusable tokens.
With --keep, a second call skips the runs that have completed. It needs a Python with PyTorch.
"""
from __future__ import annotations

import argparse
import collections
import json
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from hub import PATIENCE_S, ROOT, Run, wait_for

SITES, ROUND_STEPS, BATCH = ("a", "b"), 4, 8
POISONED_SAMPLES = range(260 * BATCH, 340 * BATCH)      # as in the script
BETWEEN = {"mode": "local", "every": ROUND_STEPS, "growth": 0, "overlap": 2, "codec": "int4",
           "quorum": 1, "wait": "10m"}


class Rented(Run):
    """A hub and two sites, both of which can lose their machine."""

    def __init__(self, folder: Path, batches: int) -> None:
        self.folder, self.samples, self.processes = folder, batches * BATCH, {}

    def _start(self, *words: str) -> subprocess.Popen[bytes]:
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        with (self.folder / "output").open("a") as output:
            return subprocess.Popen([str(ROOT / "viaduct"), *words], cwd=self.folder, stdout=output,
                                    stderr=output, env={**os.environ, "PATH": path})

    def train(self, disturb: Callable[[], None], **between: str) -> None:
        if (self.folder / "completed").exists():
            return
        shutil.rmtree(self.folder, ignore_errors=True)
        self.folder.mkdir(parents=True)
        with socket.create_server(("127.0.0.1", 0)) as free:
            door = f"127.0.0.1:{free.getsockname()[1]}"
        (self.folder / "job.yaml").write_text(json.dumps({
            "viaduct": "v1", "name": "rented", "parallel": "script", "export": None,
            "worker": {"program": str(ROOT / "bench/preemptions_script.py"),
                       "args": [str(self.folder), self.samples // BATCH]},
            "coordinator": {"door": "hub"}, "train": {"on_spike": "rollback"},
            "checkpoint": {"ram_every": ROUND_STEPS},
            "sites": [{"name": "hub", "ranks": 0, "door": door}, *(
                {"name": site, "via": "join", "token": "reusable", "threads": 1}
                for site in SITES)],
            "sync": {"between": {**BETWEEN, **between}}}))
        self.processes["hub"] = self._start("run", "job.yaml", "--dir", "hub")
        try:
            for site in SITES:
                self.join(site)
            disturb()
            (self.folder / "hurry").touch()
            if any(process.wait(PATIENCE_S) for process in self.processes.values()):
                sys.exit((self.folder / "output").read_text())
        finally:
            for site in self.processes:
                self.lose(site)
        (self.folder / "completed").touch()

    def await_step(self, site: str, known: int = 0) -> None:
        """Of both sites together."""
        def has_trained() -> bool:
            if self.processes["hub"].poll() is not None:
                sys.exit(f"{(self.folder / 'output').read_text()}\nthe run has ended too early")
            return any(each["sites"] == len(SITES) for each in self.steps(site)[known:])

        wait_for(has_trained)

    def replace(self, site: str) -> None:
        self.lose(site)
        shutil.rmtree(self.folder / site)
        (self.folder / f"nan-{site}").unlink(missing_ok=True)
        (self.folder / "booting").touch()
        known = len(self.steps(site))
        self.join(site)
        self.await_step(site, known + 2 * ROUND_STEPS)      # by then its state counts

    def disturb(self, preemptions: int, dice: random.Random) -> None:
        for site in SITES:
            self.await_step(site, 2 * ROUND_STEPS)
        for i in range(preemptions):
            if i == preemptions // 10:
                (self.folder / "nan-b").touch()
                self.processes["b"].wait(PATIENCE_S)        # the run sends it away
                self.replace("b")
            time.sleep(dice.uniform(0, 0.5))
            self.replace(dice.choice(SITES))

    @property
    def record(self) -> str:
        return (self.folder / "hub/rounds.txt").read_text()

    def fates(self, steps: int) -> dict[str, list[str]]:
        """Of each site's steps, by the record: trained, skipped, or lost with the machine."""
        fates = {site: ["lost"] * steps for site in SITES}
        # Some rounds after a meeting are short, so their ends cannot be computed.
        ends = [0, *(json.loads(line)["step"] for line in
                     (self.folder / "hub/metrics.jsonl").read_text().splitlines())]
        for line in self.record.split()[:-1]:
            number, kind, names = line.split("/")
            step, sites = int(number), [each.partition("@")[0] for each in names.split("+")]
            begin = max(end for end in ends if end <= step - (kind in ("merge", "drop")))
            if kind == "drop":
                end = min(end for end in ends if end > begin)
                fates[names][begin:end] = ["skipped"] * (end - begin)
            elif kind != "rollback":
                for site, fate in fates.items():
                    if (fate[-1] == "lost") == (site in sites):
                        fate[begin:] = ["trained" if site in sites else "lost"] * (steps - begin)
        return fates

    def audit(self) -> dict[str, Any]:
        """Counts the samples of the scripts' own lines, and compares that with the ledger."""
        report = json.loads((self.folder / "hub/report.json").read_text())
        steps = int(self.record.split()[-1].partition("/")[0])
        spans = re.findall(r"batches of steps (\d+) to (\d+)",
                           (self.folder / "hub/events.jsonl").read_text())
        undone = {step for first, last in spans for step in range(int(first) - 1, int(last))}
        samples: dict[str, list[int]] = collections.defaultdict(list)
        for site, fates in self.fates(steps).items():
            for step, line in {each["step"]: each for each in self.steps(site)}.items():
                is_undone = step in undone and fates[step] != "lost"
                samples["skipped" if is_undone else fates[step]] += line["samples"]
        kinds = collections.Counter(line.split("/")[1] for line in self.record.split())
        counts = {fate: len(some) for fate, some in samples.items()}
        counted = sorted(samples["trained"] + samples["skipped"])
        return {"steps": steps, "entries": kinds["meet"], "dropped_rounds": kinds["drop"],
                "rollbacks": kinds["rollback"], **counts,
                "each_once": counted == list(range(self.samples)),
                "ledger_agrees": report["ledger"] == {
                    "passes": 1, "missing": 0, "duplicated": 0, "skipped": counts["skipped"]},
                "poisoned_trained": sum(each in POISONED_SAMPLES for each in samples["trained"]),
                "loss": float((self.folder / "loss").read_text()),
                "weights": self.record.split()[-1]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--preemptions", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", type=Path, help="a folder for the runs")
    args = parser.parse_args()
    if args.preemptions < 1:
        parser.error("--preemptions must be at least 1")
    with tempfile.TemporaryDirectory() as scratch:
        folder = (args.keep or Path(scratch)).resolve() / f"{args.preemptions}-{args.seed}"
        run, replay = (Rented(folder / name, 400 + 60 * args.preemptions)
                       for name in ("run", "replay"))
        run.train(lambda: run.disturb(args.preemptions, random.Random(args.seed)))
        print("run", json.dumps(found := run.audit()), flush=True)
        replay.train(lambda: None, replay=run.record)
        print("replay", json.dumps(again := replay.audit()))
        checks = {"each sample counts once": found["each_once"] and found["ledger_agrees"],
                  "each new machine has entered": found["entries"] > args.preemptions,
                  "rounds with NaN were dropped": found["dropped_rounds"],
                  "no poisoned sample was trained": not found["poisoned_trained"],
                  "the replay counts each sample once": (
                      again["each_once"] and again["ledger_agrees"]),
                  "the replay has the same rounds and weights": replay.record == run.record}
        if failed := [claim for claim, holds in checks.items() if not holds]:
            sys.exit(f"not true: {'; '.join(failed)}")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    main()
