"""Measures how much of its speed an unchanged GPT keeps on a slow link, with overlap. Needs root.

The rounds have 30 steps, `overlap: 15`, int4 and `outer: auto`. The slow link needs the time of at
least 10 steps for an exchange. A job on it and a job on a fast link take turns. Each turn is one
round, and ends after its merge, so no change crosses in a pause. The program's port to an own loop
then makes the same steps, for its loss.
"""
from __future__ import annotations

import argparse
import contextlib
import json
import socket
import sys
import tempfile
from pathlib import Path
from statistics import mean, quantiles

import one_world
import quality
import quality_runs
from one_world import HERE, Json, compare

BETWEEN: Json = {**quality.AUTO, "growth": 0}
FIRST_STEPS = BETWEEN["every"] + BETWEEN["overlap"] + 1
DEPARTURE = -BETWEEN["overlap"] - 1
PARTS = {"idle_link": slice(DEPARTURE), "overlap": slice(DEPARTURE, -1), "merge": slice(-1, None)}
INT4_BITS = 4.25        # with the scales
RESERVE = 1.08          # later steps may be slower than those that set the link's rate


class Job(one_world.Job):
    script, site_ranks = HERE / "hidden_link_script.py", 1


def start(stack: contextlib.ExitStack, task: quality_runs.Job, sites: compare.Sites) -> Job:
    job = stack.enter_context(Job(stack.enter_context(sites)))
    job.viaduct(one_world.FIRST_PORT, None, sync={"between": BETWEEN},
                worker={"program": str(job.script), "args": [json.dumps(task)]})
    return job


def measure(task: quality_runs.Job, turns: int, exchange_steps: float, rtt_ms: float) -> Json:
    with contextlib.ExitStack() as stack:
        fast = start(stack, task, compare.Sites())
        # The mean of a whole round, with its departure and its merge, as in the turns.
        step_s = mean(fast.seconds("steps", FIRST_STEPS)[-BETWEEN["every"]:])
        exchange_s, parameters = RESERVE * exchange_steps * step_s, fast.ask("parameters")[0]
        mbits = parameters * INT4_BITS / exchange_s / 1e6
        slow = start(stack, task, compare.FarSites(mbits, rtt_ms / 2))
        slow.ask("steps", FIRST_STEPS)
        steps = [[job.seconds("steps", BETWEEN["every"]) for job in (fast, slow)]
                 for _ in range(turns)]
        losses = {each for job in (fast, slow) for each in job.ask("loss")}
    rounds = [list(map(sum, turn)) for turn in steps]
    fast_s, slow_s = (sum(each) / turns / BETWEEN["every"] for each in zip(*rounds))
    ratios = quantiles([a / b for a, b in rounds], method="inclusive")
    return {"parameters": parameters, "mbit_s": round(mbits, 1), "rtt_ms": rtt_ms, "turns": turns,
            "exchange_steps": round(exchange_s / fast_s, 2),
            "fast_step_ms": round(1e3 * fast_s, 1), "slow_step_ms": round(1e3 * slow_s, 1),
            "speed": round(fast_s / slow_s, 3), "quartiles": [round(q, 3) for q in ratios],
            "lost_ms": {name: round(1e3 * mean(sum(b[part]) - sum(a[part]) for a, b in steps))
                        for name, part in PARTS.items()},
            "same_loss": len(losses) == 1, "loss": round(max(losses), 4)}


def loss_of_port(task: quality_runs.Job) -> float:
    with tempfile.TemporaryDirectory(prefix="bench-port-") as name:
        folder = Path(name)
        report = quality_runs.viaduct_run(folder, {
            "name": "port", "sync": {"between": {**BETWEEN, "wait": "forever"}},
            "worker": {"program": str(Job.script), "args": [json.dumps(task), f"{folder}/loss"]},
            "sites": [{"name": site, "ranks": 1, "gpus": 0} for site in "ab"]})
        if report.get("status") != "completed":
            sys.exit((folder / "log").read_text())
        return round(float((folder / "loss").read_text()), 4)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=10)
    parser.add_argument("--width", type=int, default=192)
    parser.add_argument("--exchange-steps", type=float, default=10,
                        help="at least, for the codes alone; the delay and the headers come on top")
    parser.add_argument("--rtt-ms", type=float, default=50)
    given = parser.parse_args()
    if given.turns < 2:
        parser.error("quartiles need at least 2 turns")
    socket.setdefaulttimeout(one_world.PATIENCE_S)
    task = quality_runs.Job(
        steps=FIRST_STEPS + given.turns * BETWEEN["every"], batch=8, context=64, width=given.width,
        layers=4, held_back=32, lr=1e-3, data=quality.dictionary("gcide"), sites=2)
    found = measure(task, given.turns, given.exchange_steps, given.rtt_ms)
    print(json.dumps({"bench": "hidden_link", **found, "loss_of_port": loss_of_port(task)}))
    if found["exchange_steps"] < given.exchange_steps:
        sys.exit("the steps have slowed down, so the link was too fast. Repeat on a quiet machine.")


if __name__ == "__main__":
    main()
