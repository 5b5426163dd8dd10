"""The speed that a site keeps while the other site of its hub is lost and comes back.

The runs go side by side, so that they share the machine's load. In each period, all processes of
one site are killed, or stopped so that it falls silent. Run it with a Python that has PyTorch.
"""
from __future__ import annotations

import argparse
import collections
import contextlib
import functools
import importlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
STEP_S, ROUND_STEPS, BATCH = 0.25, 20, 4
PATIENCE_S = 600
FAULTS = {"undisturbed": None, "killed": signal.SIGKILL, "killed-overlap": signal.SIGKILL,
          "silent": signal.SIGSTOP}
sys.path.append(str(ROOT / "tests/e2e"))
harness = importlib.import_module("harness")
wait_for = functools.partial(harness.wait_for, seconds=PATIENCE_S, every=0.2)


def family(pid: int) -> list[int]:
    children: list[str] = []
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            children += path.read_text().split()
    return [pid, *(each for child in children for each in family(int(child)))]


def send(process: subprocess.Popen[bytes], number: int) -> None:
    """To all its processes. They are stopped first, so that none reports another's death."""
    pids = family(process.pid) if process.poll() is None else []
    for each in (signal.SIGSTOP, number):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, each)


class Run:
    """A hub, the site `stays` and the site `goes`."""

    def __init__(self, folder: Path, samples: int, *, script: tuple[float, ...] = (STEP_S,),
                 between: dict[str, Any] | None = None) -> None:
        self.folder, self.samples, self.overlaps = folder, samples, "overlap" in folder.name
        link: dict[str, Any] = {"codec": "int8"}
        if self.overlaps:
            link = {"codec": "top-k", "overlap": 5}
        folder.mkdir()
        with socket.create_server(("127.0.0.1", 0)) as free:
            door = f"127.0.0.1:{free.getsockname()[1]}"
        (folder / "job.yaml").write_text(json.dumps({
            "viaduct": "v1", "name": "hub", "parallel": "script", "export": None,
            "worker": {"program": str(ROOT / "bench/hub_script.py"),
                       "args": [str(folder), samples, *script]},
            "coordinator": {"door": "hub"}, "checkpoint": {"ram_every": ROUND_STEPS},
            "sites": [{"name": "hub", "ranks": 0, "door": door}, {"name": "stays", "via": "join"},
                      {"name": "goes", "via": "join"}],
            "sync": {"between": {"mode": "local", "every": ROUND_STEPS, "growth": 0,
                                 "wait": "1s", **(between or link)}}}))
        self.processes = {"hub": self._start("run", "job.yaml", "--dir", "hub")}

    def _start(self, *words: str) -> subprocess.Popen[bytes]:
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        with (self.folder / "output").open("a") as output:
            return subprocess.Popen([str(ROOT / "viaduct"), *words], cwd=self.folder, stdout=output,
                                    stderr=output, start_new_session=True,
                                    env={**os.environ, "PATH": path, "VIADUCT_SPARE": "off"})

    def join(self, site: str) -> None:
        wait_for((self.folder / "hub/state/coordinator.addr").exists)
        self.processes[site] = self._start("join", "--token", f"hub/state/tokens/{site}.token",
                                           "--dir", site)

    def lose(self, site: str) -> None:
        """Its machine is gone, with the seals in its memory."""
        send(self.processes[site], signal.SIGKILL)
        self.processes[site].wait()
        job = (self.folder / "hub/state/job").read_text().strip()
        for path in Path("/dev/shm").glob(f"viaduct-{job}-{site}-*"):
            path.unlink(missing_ok=True)

    def steps(self, site: str) -> list[Any]:
        path = self.folder / f"{site}.jsonl"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [json.loads(line) for line in lines]

    def has_both(self) -> bool:
        return any(each["sites"] == 2 for each in self.steps("stays")[-1:])

    def counts(self) -> collections.Counter[int]:
        """By the scripts' own lines. A round of `goes` counts if the site is still there after it.

        A restart repeats the steps of an open round. With overlap, `stays` learns of a loss at
        another step.
        """
        stays = self.steps("stays")
        sites = {each["step"]: each["sites"] for each in stays}
        last_attempts = {each["step"]: each for each in self.steps("goes")}
        goes = [each for step, each in last_attempts.items()
                if sites.get((step // ROUND_STEPS + 1) * ROUND_STEPS, stays[-1]["sites"]) == 2]
        return collections.Counter(sample for each in stays + goes for sample in each["samples"])

    def result(self, begin_s: float, end_s: float) -> dict[str, Any]:
        codes = [process.wait(PATIENCE_S) for process in self.processes.values()]
        if any(codes):
            sys.exit((self.folder / "output").read_text())
        steps = [each for each in self.steps("stays") if begin_s <= each["time_s"] < end_s]
        pauses_s = sorted(b["time_s"] - a["time_s"] - STEP_S for a, b in zip(steps, steps[1:]))
        counts = self.counts()
        lines = {"missing": self.samples - len(counts),
                 "duplicated": sum(count > 1 for count in counts.values())}
        return {"steps": len(steps),
                "returns": sum(a["sites"] < b["sites"] for a, b in zip(steps, steps[1:])),
                "longest_pauses_s": [round(each, 1) for each in reversed(pauses_s[-6:])],
                "samples_by_the_lines": None if self.overlaps else lines,
                "ledger": json.loads((self.folder / "hub/report.json").read_text())["ledger"]}


def measure(runs: dict[str, Run], periods: int, period_s: float) -> None:
    for run in runs.values():
        run.join("stays")
        run.join("goes")
    wait_for(lambda: all(run.has_both() for run in runs.values()))
    disturbed = [(runs[name], fault) for name, fault in FAULTS.items() if fault]
    begin_s = time.time()
    for period in range(periods):
        for run, fault in disturbed:
            send(run.processes["goes"], fault)
        time.sleep(period_s / 3)
        for run, _ in disturbed:
            run.lose("goes")
            run.join("goes")
        time.sleep(max(0, begin_s + (period + 1) * period_s - time.time()))
    for run in runs.values():
        wait_for(run.has_both)
        (run.folder / "hurry").touch()
    end_s = begin_s + periods * period_s
    results = {name: run.result(begin_s, end_s) for name, run in runs.items()}
    for name, result in results.items():
        speed = round(result["steps"] / results["undisturbed"]["steps"], 3)
        print(json.dumps({"run": name, "speed": speed, **result}))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--periods", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=60, help="of a period")
    parser.add_argument("--keep", type=Path, help="an empty folder for the runs")
    args = parser.parse_args()
    samples = 2 * BATCH * int((args.periods * args.seconds + 20) / STEP_S)
    runs: dict[str, Run] = {}
    with tempfile.TemporaryDirectory() as scratch:
        try:
            for name in FAULTS:
                runs[name] = Run((args.keep or Path(scratch)).resolve() / name, samples)
            measure(runs, args.periods, args.seconds)
        finally:
            for run in runs.values():
                for site in run.processes:
                    run.lose(site)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    main()
