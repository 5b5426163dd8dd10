"""With a quorum: the speed of a site while the other is lost with its disk, and follows again.

One run has 100 MB of weights. In each period, one site is killed or falls silent, in turn. The
reference is the median of the undisturbed rounds before, between and after the faults, so a machine
whose speed drifts does not decide the result. Run it with a Python that has PyTorch.
"""
from __future__ import annotations

import argparse
import json
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from hub import ROOT, Run, send, wait_for

STEP_S, ROUND_STEPS, AWAY_S = 0.5, 10, 5
FIRST_ROUNDS, CALM_ROUNDS = 3, 3        # the first ones fill new pages of memory
BETWEEN = {"every": ROUND_STEPS, "overlap": 7, "codec": "int4", "quorum": 1, "wait": "forever"}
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


def calm_rounds(steps: list[Any]) -> list[list[float]]:
    """The times of the steps of each round that has both sites, as the two before it have."""
    return [times_s(steps[at:at + ROUND_STEPS + 1])
            for at in range(FIRST_ROUNDS * ROUND_STEPS, len(steps) - ROUND_STEPS, ROUND_STEPS)
            if all(each["sites"] == 2 and "is_disturbed" not in each
                   for each in steps[at - 2 * ROUND_STEPS:at + ROUND_STEPS])]


def measure(run: Run, periods: int, rounds: int) -> None:
    run.join("stays")
    run.join("goes")
    steps_of(run, 0, FIRST_ROUNDS + CALM_ROUNDS)
    firsts = [(FIRST_ROUNDS + CALM_ROUNDS + period * rounds) * ROUND_STEPS
              for period in range(periods)]
    for first, (_, fault) in zip(firsts, FAULTS * periods):
        send(run.processes["goes"], fault)
        time.sleep(AWAY_S)
        replace(run, "goes")
        if steps_of(run, first, rounds)[-ROUND_STEPS]["sites"] < 2:
            sys.exit("the site was not back a round before its period ended; raise --rounds")
    whole = steps_of(run, 0, FIRST_ROUNDS + 2 * CALM_ROUNDS + periods * rounds)
    for first in firsts:
        whole[first]["is_disturbed"] = True
    calm = calm_rounds(whole)
    round_s = statistics.median(map(sum, calm))
    pause_s = statistics.median(map(max, calm)) - STEP_S
    print(json.dumps({"undisturbed_rounds_s": [round(sum(each), 2) for each in calm],
                      "undisturbed_pause_s": round(pause_s, 2)}))
    for first, (name, _) in zip(firsts, FAULTS * periods):
        steps = whole[first:][:rounds * ROUND_STEPS + 1]
        each_s = times_s(steps)
        longest = sorted(enumerate(each_s, first + 1), key=lambda pair: -pair[1])[:4]
        print(json.dumps({
            "fault": name, "speed": round(round_s * rounds / sum(each_s), 3),
            "longest_pauses_s": {f"step {step}": round(each - STEP_S, 2) for step, each in longest},
            "back_after_s": [round(b["time_s"] - steps[0]["time_s"])
                             for a, b in zip(steps, steps[1:]) if a["sites"] < b["sites"]]}))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--periods", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=12, help="of a period; each takes about 6 s")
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
