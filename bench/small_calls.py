"""Measures a local step of the Trainer, SFT, DPO and Lightning over a long round trip. Needs root.

The programs have their frameworks' default arguments, and a sleep stands for the GPU. The rounds
are those of `viaduct init` at their full length. A job on the far link and a job without any delay
take turns of one round. A turn ends after its merge, so no change crosses in a pause.
"""
from __future__ import annotations

import argparse
import contextlib
import json
import socket

import one_world
from hidden_link import BETWEEN, FIRST_STEPS
from one_world import HERE, Json, compare

PROGRAMS = ("trainer", "sft", "dpo", "lightning")
MBITS = 1000
OFFLINE = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "WANDB_MODE": "disabled"}


class Job(one_world.Job):
    script, site_ranks = HERE / "small_calls_script.py", 1


def start(stack: contextlib.ExitStack, program: str, between: Json, sites: compare.Sites) -> Job:
    job = stack.enter_context(Job(stack.enter_context(sites)))
    job.viaduct(one_world.FIRST_PORT, None, sync={"between": between},
                worker={"program": str(job.script), "args": [program], "env": OFFLINE})
    job.ask(FIRST_STEPS - 1, 0)     # a rank takes its first order after one step
    return job


def measure(program: str, between: Json, turns: int, step_s: float, rtt_ms: float) -> Json:
    with contextlib.ExitStack() as stack:
        jobs = [start(stack, program, between, sites)
                for sites in (compare.Sites(), compare.FarSites(MBITS, rtt_ms / 2))]
        rounds = [[max(job.ask(BETWEEN["every"], step_s)) for job in jobs] for _ in range(turns)]
    near_s, far_s = (sum(each) / turns / BETWEEN["every"] for each in zip(*rounds))
    return {"bench": "small_calls", "program": program, "rtt_ms": rtt_ms,
            "near_step_ms": round(1e3 * near_s, 1), "far_step_ms": round(1e3 * far_s, 1),
            "ratio": round(far_s / near_s, 3), "turns": [round(b / a, 3) for a, b in rounds]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=PROGRAMS)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--step-s", type=float, default=0.5, help="the sleep of 4 micro-batches")
    parser.add_argument("--rtt-ms", type=float, default=100)
    parser.add_argument("--crossing", action="store_true", help="keep no call inside the site")
    given = parser.parse_args()
    one_world.PATIENCE_S = 600      # with --crossing, a round of DPO takes minutes
    socket.setdefaulttimeout(one_world.PATIENCE_S)
    between = {**BETWEEN, "keep_global": ["tokens", "metrics", "sigterm"]} if given.crossing else (
        BETWEEN)
    for program in given.programs:
        print(json.dumps(measure(program, between, given.turns, given.step_s, given.rtt_ms)),
              flush=True)


if __name__ == "__main__":
    main()
