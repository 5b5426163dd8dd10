"""With a quorum: the speed of a site while the other is lost with its disk, and follows again.

One run has 100 MB of weights. Its first rounds give the undisturbed speed. In each period after
them, one site is killed or falls silent, in turn. Run it with a Python that has PyTorch.
"""
from __future__ import annotations

import argparse
import json
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

from hub import ROOT, Run, send, wait_for

STEP_S, ROUND_STEPS, CALM_ROUNDS, AWAY_S = 0.5, 10, 4, 5
BETWEEN = {"every": ROUND_STEPS, "overlap": 7, "codec": "int4", "quorum": 1, "wait": "10m"}
FAULTS = ("killed", signal.SIGKILL), ("silent", signal.SIGSTOP)


def steps_of(run: Run, first: int, rounds: int) -> list[Any]:
    """Waits for these rounds. With the step after them."""
    wait_for(lambda: len(run.steps("stays")) > first + rounds * ROUND_STEPS)
    return run.steps("stays")[first:][:rounds * ROUND_STEPS + 1]


def times_s(steps: list[Any]) -> list[float]:
    return [b["time_s"] - a["time_s"] for a, b in zip(steps, steps[1:])]


def replace(run: Run, site: str) -> None:
    run.lose(site)
    shutil.rmtree(run.folder / site)
    subprocess.run([ROOT / "viaduct", "token", run.folder / "hub", "--site", site], check=True,
                   capture_output=True)
    run.join(site)


def measure(run: Run, periods: int, rounds: int) -> None:
    run.join("stays")
    run.join("goes")
    wait_for(run.has_both)
    calm_s = times_s(steps_of(run, len(run.steps("stays")) + 2 * ROUND_STEPS, CALM_ROUNDS))
    for period in range(periods):
        (name, fault), first = FAULTS[period % len(FAULTS)], len(run.steps("stays"))
        send(run.processes["goes"], fault)
        time.sleep(AWAY_S)
        replace(run, "goes")
        steps = steps_of(run, first, rounds)
        each_s = times_s(steps)
        print(json.dumps({
            "fault": name, "speed": round(sum(calm_s) / CALM_ROUNDS / (sum(each_s) / rounds), 3),
            "longest_pauses_s": [round(each - STEP_S, 2) for each in sorted(each_s)[:-5:-1]],
            "undisturbed_pause_s": round(max(calm_s) - STEP_S, 2),
            "back_after_s": [round(b["time_s"] - steps[0]["time_s"])
                             for a, b in zip(steps, steps[1:]) if a["sites"] < b["sites"]]}),
              flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--periods", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=12, help="of a period; each takes 5 s")
    parser.add_argument("--parameters", type=int, default=25_000_000)
    parser.add_argument("--keep", type=Path, help="an empty folder for the run")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        run = Run((args.keep or Path(scratch)).resolve() / "follow", 1_000_000,
                  script=(STEP_S, args.parameters), between=BETWEEN)
        try:
            measure(run, args.periods, args.rounds)
        finally:
            for site in run.processes:
                run.lose(site)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    main()
