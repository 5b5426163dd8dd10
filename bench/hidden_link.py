"""Measures how much of its speed an unchanged GPT keeps on a slow link, with overlap. Needs root.

The rounds have 30 steps, `overlap: 15`, int4 and `outer: auto`. The slow link needs the time of 10
steps for an exchange. A job on it and a job on a fast link take turns. Each turn is one round, and
ends after its merge, so no change crosses in a pause. `quality.py unchanged` compares the losses of
such a program and its port.
"""
from __future__ import annotations

import argparse
import contextlib
import json
import socket
from statistics import median, quantiles

import one_world
import quality
import quality_runs
from one_world import HERE, Json, compare

BETWEEN: Json = {**quality.AUTO, "growth": 0}
FIRST_STEPS = BETWEEN["every"] + BETWEEN["overlap"] + 1
INT4_BITS = 4.25        # with the scales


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
        step_s, parameters = median(fast.seconds("steps", FIRST_STEPS)), fast.ask("parameters")[0]
        mbits = parameters * INT4_BITS / (exchange_steps * step_s) / 1e6
        slow = start(stack, task, compare.FarSites(mbits, rtt_ms / 2))
        slow.ask("steps", FIRST_STEPS)
        rounds = [[sum(job.seconds("steps", BETWEEN["every"])) for job in (fast, slow)]
                  for _ in range(turns)]
        losses = {each for job in (fast, slow) for each in job.ask("loss")}
    fast_s, slow_s = (sum(each) / turns / BETWEEN["every"] for each in zip(*rounds))
    ratios = quantiles([a / b for a, b in rounds], method="inclusive")
    return {"parameters": parameters, "mbit_s": round(mbits, 1), "rtt_ms": rtt_ms, "turns": turns,
            "exchange_steps": round(exchange_steps * step_s / fast_s, 1),
            "fast_step_ms": round(1e3 * fast_s, 1), "slow_step_ms": round(1e3 * slow_s, 1),
            "speed": round(fast_s / slow_s, 3), "quartiles": [round(q, 3) for q in ratios],
            "same_loss": len(losses) == 1}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=12)
    parser.add_argument("--width", type=int, default=192)
    parser.add_argument("--exchange-steps", type=float, default=10,
                        help="for the codes alone; the delay and the headers come on top")
    parser.add_argument("--rtt-ms", type=float, default=50)
    given = parser.parse_args()
    if given.turns < 2:
        parser.error("quartiles need at least 2 turns")
    socket.setdefaulttimeout(one_world.PATIENCE_S)
    task = quality_runs.Job(
        steps=FIRST_STEPS + given.turns * BETWEEN["every"], batch=8, context=64, width=given.width,
        layers=4, held_back=32, lr=1e-3, data=quality.dictionary("gcide"), sites=2)
    print(json.dumps({"bench": "hidden_link",
                      **measure(task, given.turns, given.exchange_steps, given.rtt_ms)}))


if __name__ == "__main__":
    main()
