"""Measures what preemptions, kills, edits and returns cost a program. A JSON line per part.

Two sites of one rank join a hub. It needs root, for two network namespaces.
"""
from __future__ import annotations

import argparse
import contextlib
import functools
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from statistics import median
from typing import Any

from one_world import FIRST_PORT, HERE, PATIENCE_S, VIADUCT, Job, Json, compare, harness

SCRIPT = HERE / "restarts_script.py"
SCRIPTS = {"trainer": SCRIPT, "lightning": HERE / "restarts_lightning.py",
           "loop": HERE / "restarts_loop.py"}
BATCH_S, PERIOD_S, NOTICE_S, AWAY_S = 0.5, 300, 30, 60
NEVER, KILL_SAVE_STEPS, KILLS = 10 ** 9, 10, 3
WARM_STEPS = 50     # by then, each rank has its spare process
RETURN_MBITS, MANY_SAVES, REPLACED_S = 40, 10, 12


class Training(Job):
    script = SCRIPT

    def steps(self) -> list[Json]:
        return list(harness.json_lines(self.folder / "steps"))

    def reach(self, count: int) -> Json:
        """Waits for so many steps, repeated ones included, and returns the newest."""
        harness.wait_for(lambda: len(self.steps()) >= count, PATIENCE_S, running=self.processes)
        return self.steps()[-1]

    def _arguments(self, *values: float) -> list[str]:
        (self.folder / "steps").touch()
        return [str(each) for each in (self.folder / "steps", *values)]

    def plain(self, *values: float) -> None:
        self._spawn(0, "env", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1", sys.executable, "-m",
                    "torch.distributed.run", "--nproc-per-node=2", "--standalone",
                    "--local-addr=127.0.0.1", f"--max-restarts={KILLS}", self.script,
                    *self._arguments(*values))

    def hub(self, *values: float, port: int = FIRST_PORT, wait: str = "10s",
            **checkpoint: str) -> None:
        assert self.sites
        (code := self.folder / "code").mkdir()
        shutil.copy(HERE / "restarts_work.py", code)
        (self.folder / "job.yaml").write_text(json.dumps({
            "viaduct": "v1", "name": "restarts", "parallel": "torchrun", "export": None,
            "worker": {"program": shutil.copy(self.script, code), "resume_args": [],
                       "args": self._arguments(*values)},
            "checkpoint": {"folder": "out", **checkpoint}, "sync": {"between": {"wait": wait}},
            "coordinator": {"door": "hub"},
            "sites": [{"name": "hub", "ranks": 0, "door": f"{self.sites.address[0]}:{port}"},
                      *({"name": name, "via": "join", "ranks": 1, "threads": 1, "token": "reusable"}
                        for name in "ab")]}))
        self._spawn(0, VIADUCT, "run", "job.yaml", "--dir", self.folder / "run")
        self.join(0)
        self.join(1)

    def join(self, site: int) -> None:
        name, home = "ab"[site], self.folder / ("far" if site else "") / "join"
        token = self.folder / f"run/state/tokens/{name}.token"
        harness.wait_for(token.exists, PATIENCE_S, running=self.processes)
        self._spawn(site, VIADUCT, "join", "--token", token, "--dir", home)
        harness.wait_for((home / f"state/agent-{name}.accepted").exists, PATIENCE_S,
                         running=self.processes)

    def take_away(self, notice_s: float = 0) -> None:
        """Kills the far site."""
        site = self.processes.pop()
        if notice_s:
            site.terminate()
            time.sleep(notice_s)
        site.kill()
        site.wait()
        for pid in harness.below(self.folder / "far"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def replace(self) -> None:
        """Returns when another machine has joined as the far site, with an empty disk."""
        shutil.rmtree(self.folder / "far")
        self.join(1)


def preemptions(sites: compare.FarSites, periods: int, notice_s: float, **checkpoint: Any) -> Json:
    """The share counts whole periods, against the speed of the run's first steps."""
    length, dice, absent_s = int(periods * PERIOD_S / BATCH_S * 0.9), random.Random(notice_s), 0.0
    with Training(sites) as job:
        job.hub(length, BATCH_S, NEVER, **checkpoint)
        first, later = job.reach(2), job.reach(42)
        step_s = (later["at_s"] - first["at_s"]) / (later["step"] - first["step"])
        for period in range(periods):
            at_s = first["at_s"] + (period + dice.uniform(0.1, 0.5)) * PERIOD_S
            time.sleep(max(at_s - time.monotonic(), 0))
            job.take_away(notice_s)
            time.sleep(AWAY_S)
            job.replace()
            absent_s += time.monotonic() - at_s
        job.processes[0].wait()
        steps = job.steps()
    with Training(None) as calm:
        calm.plain(length, 0, NEVER)
        calm.processes[0].wait()
        wanted = calm.steps()[-1]
    last = [each for each in steps if each["at_s"] <= first["at_s"] + periods * PERIOD_S][-1]
    possible = (last["at_s"] - first["at_s"] - absent_s / 2) / step_s
    return {"share": round((last["step"] - first["step"]) / possible, 3),
            "steps": [steps[-1]["step"], wanted["step"]], "repeated": len(steps) - length,
            "loss_apart": abs(steps[-1]["loss"] - wanted["loss"]),
            "pauses_s": [round(b["at_s"] - a["at_s"], 1) for a, b in zip(steps, steps[1:])
                         if a["pid"] != b["pid"]]}


def kill(job: Training) -> float:
    """Kills rank 0 late between two saves. Returns the seconds until its next step begins."""
    harness.wait_for(lambda: job.reach(1)["step"] % KILL_SAVE_STEPS == KILL_SAVE_STEPS - 3,
                     PATIENCE_S, running=job.processes)
    pid, began_s = job.steps()[-1]["pid"], time.monotonic()
    os.kill(pid, signal.SIGKILL)
    harness.wait_for(lambda: job.steps()[-1]["pid"] != pid, PATIENCE_S, running=job.processes)
    return round(float(job.steps()[-1]["at_s"]) - BATCH_S - began_s, 2)


def kills(sites: compare.FarSites, program: str) -> Json:
    """The jobs take turns. Their weights are compared after each step that both have made."""
    seconds: dict[str, list[float]] = {"viaduct": [], "torchrun": []}
    with Training(sites) as ours, Training(None) as plain:
        ours.script = plain.script = SCRIPTS[program]
        ours.hub(NEVER, BATCH_S, KILL_SAVE_STEPS)
        plain.plain(NEVER, BATCH_S, KILL_SAVE_STEPS)
        ours.reach(WARM_STEPS)
        for _ in range(KILLS):
            for name, job in zip(seconds, (ours, plain)):
                seconds[name].append(kill(job))
        last = min(max(each["step"] for each in job.steps()) for job in (ours, plain))
        subprocess.run([VIADUCT, "stop", ours.folder / "run"], check=True, stdout=sys.stderr)
        plain.processes[0].terminate()
        plain.processes.pop().wait()
        weights = [{(each["step"], each["weights"]) for each in job.steps() if each["step"] <= last}
                   for job in (ours, plain)]
    return {"program": program, **seconds, "same_weights": weights[0] == weights[1],
            "ratio": round(median(a / b for a, b in zip(*seconds.values())), 2)}


def pause_s(job: Training, interrupt: Callable[[], None]) -> float:
    """Returns the seconds from the end of one start's last step until the next step begins."""
    pid = job.reach(len(job.steps()) + 6)["pid"]
    interrupt()
    harness.wait_for(lambda: job.steps()[-1]["pid"] != pid, PATIENCE_S, running=job.processes)
    steps = job.steps()
    last = max(i for i, each in enumerate(steps) if each["pid"] == pid)
    return round(float(steps[last + 1]["at_s"] - steps[last]["at_s"]) - BATCH_S, 2)


def applies(sites: compare.FarSites) -> Json:
    """A job with spare processes and one without them take turns with an edit of the script."""
    def apply(job: Training) -> None:
        with (job.folder / "code" / SCRIPT.name).open("a") as script:
            script.write("# edited\n")
        subprocess.run([VIADUCT, "apply", job.folder / "run"], check=True, stdout=sys.stderr)

    with Training(sites) as warm, Training(sites) as fresh:
        warm.hub(NEVER, BATCH_S, NEVER)
        os.environ["VIADUCT_SPARE"] = "off"
        fresh.hub(NEVER, BATCH_S, NEVER, port=FIRST_PORT + 1)
        warm.reach(WARM_STEPS)
        turns = [[pause_s(job, functools.partial(apply, job)) for job in (warm, fresh)]
                 for _ in range(KILLS)]
        for job in warm, fresh:
            subprocess.run([VIADUCT, "stop", job.folder / "run"], check=True, stdout=sys.stderr)
        steps = [each["step"] for each in warm.steps()]
    return {"warm_s": [each[0] for each in turns], "fresh_s": [each[1] for each in turns],
            "ratio": round(median(a / b for a, b in turns), 2),
            "repeated": len(steps) - len(set(steps))}


def returns(sites: compare.FarSites) -> Json:
    """Two jobs take turns. Each stands still without its far site while the other one returns."""
    def come_back(job: Training) -> Json:
        count, began_s = len(job.steps()), time.monotonic()
        job.replace()
        harness.wait_for((job.folder / "far/join/state/folder/b/latest").exists, PATIENCE_S,
                         running=job.processes)
        figures = {"until_start_s": time.monotonic() - began_s,
                   "pause_s": job.reach(count + 1)["at_s"] - began_s}
        job.take_away()
        return figures

    with Training(sites) as one, Training(sites) as many:
        for port, (job, kept) in enumerate([(one, 1), (many, MANY_SAVES)], FIRST_PORT):
            job.hub(NEVER, BATCH_S, NEVER, kept, port=port, wait="forever")
            harness.wait_for((job.folder / f"join/ckpt/a/step-{MANY_SAVES:08}").exists, PATIENCE_S,
                             running=job.processes)
            job.take_away()
        time.sleep(REPLACED_S)      # until then, a new machine would wait for the old one
        turns = [(come_back(one), come_back(many)) for _ in range(KILLS)]
        saves = [len(list(job.folder.glob("out/checkpoint-*"))) for job in (one, many)]
        for job in one, many:
            subprocess.run([VIADUCT, "stop", job.folder / "run"], check=True, stdout=sys.stderr)
    return {"saves": saves,
            **{key: [[round(turn[i][key], 1) for turn in turns] for i in (0, 1)]
               for key in turns[0][0]},
            "ratio": round(median(b["pause_s"] / a["pause_s"] for a, b in turns), 2)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=("notice", "sudden", "kill", "apply", "return"))
    parser.add_argument("--periods", type=int, default=2)
    parser.add_argument("--program", choices=SCRIPTS, default="trainer", help="of the part kill")
    given = parser.parse_args()
    os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)     # pip leaves bytecode for all packages
    with compare.FarSites(RETURN_MBITS if given.part == "return" else 1000, 5) as sites:
        figures = (kills(sites, given.program) if given.part == "kill" else
                   returns(sites) if given.part == "return" else
                   applies(sites) if given.part == "apply" else
                   preemptions(sites, given.periods, NOTICE_S) if given.part == "notice" else
                   preemptions(sites, given.periods, 0, every="1m"))
    print(json.dumps({"part": given.part, **figures}))


if __name__ == "__main__":
    main()
