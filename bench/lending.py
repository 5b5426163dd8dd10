"""Measures a Trainer's synchronous steps with and without lending, over an emulated link.

It needs root, and prints a JSON line for each ratio of the two sites' speeds. `of_best` compares
the samples per second with those of the best whole shares, if a step cost nothing but its sleeps.
"""
from __future__ import annotations

import argparse
import contextlib
import json
import math
import os
from statistics import mean

import one_world
from one_world import HERE, Json, compare

SETTLING_STEPS = 6      # the shares are measured in these
MBITS = 1000


class Job(one_world.Job):
    script, site_ranks = HERE / "lending_script.py", 1


def steps_s(given: argparse.Namespace, ratio: float) -> list[float]:
    """Returns the step without lending and with it.

    Both jobs mostly sleep, so they run side by side. The slower one makes fewer steps.
    """
    with compare.FarSites(MBITS, given.rtt_ms / 2) as sites, contextlib.ExitStack() as stack:
        jobs = []
        for port, (lend, part) in enumerate([(None, 1 / ratio), ("auto", 1)], one_world.FIRST_PORT):
            settling, steps = (math.ceil(part * each) for each in (SETTLING_STEPS, given.steps))
            words = [given.size, settling + steps, given.batch_s, given.batch_s * ratio]
            job = stack.enter_context(Job(sites))
            job.viaduct(port, None, sync={"between": {"lend": lend}},
                        worker={"program": str(job.script), "args": list(map(str, words))})
            jobs.append((job, steps))
        return [mean(job.seconds("steps")[-steps:]) for job, steps in jobs]


def measure(given: argparse.Namespace, ratio: float) -> Json:
    total = 2 * given.size
    best_s = given.batch_s * min(max(fast, (total - fast) * ratio) for fast in range(1, total))
    without_s, with_s = steps_s(given, ratio)
    return {"bench": "lending", "speeds": f"{ratio:g} : 1", "micro_batches": given.size,
            "rtt_ms": given.rtt_ms, "step_s_without": round(without_s, 3),
            "step_s": round(with_s, 3), "best_step_s": best_s,
            "of_best": round(best_s / with_s, 3), "times_without": round(with_s / without_s, 3)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ratios", type=float, nargs="+", default=[1, 2, 3])
    parser.add_argument("--size", type=int, default=8, help="micro-batches of a rank in a step")
    parser.add_argument("--batch-s", type=float, default=0.25, help="at the fast site")
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--rtt-ms", type=float, default=50)
    given = parser.parse_args()
    os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
    one_world.PATIENCE_S += round((SETTLING_STEPS + given.steps) * given.size * given.batch_s
                                  * max(given.ratios))
    for ratio in given.ratios:
        print(json.dumps(measure(given, ratio)), flush=True)


if __name__ == "__main__":
    main()
