"""Measures the time that each system needs to train a small GPT to one loss over a slow link.

A link changes no system's weights, so a time is the product of two measurements. Whole trainings
without a limit on the link give the steps. Short trainings over each link give the steps' times.
bench/README.md has the method. It needs root, and only the part `times` needs a quiet machine.

Each finished measurement is a line of --results, and is not repeated. After a change of a system,
or on another machine, remove that file.
"""
from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import math
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from statistics import mean, median
from typing import Any

import quality
from links.jobs import Jobs, Link, Result
from links.trials import EXPERIMENTS, OURS, RIVALS, first_length
from one_world import HERE, Json

LOSS = 2.25
EXPONENT = 0.135        # synchronous training's loss falls with this power of its length
TUNING_SEED, UNUSED_SEEDS = 1, (21, 22, 23)
FAR_BEHIND = "fp16", "PowerSGD"     # by more than a seed can change, so one seed suffices
REACH = 1.2             # the most that the length for an unused seed is extrapolated
LINKS = [Link(100, 50), Link(10, 50)]
CHECKED_LINK, CHECKED = LINKS[1], (*OURS, "torchft")
PATIENCE_S = 600
TRIALS = {**OURS, **RIVALS}
FREE_KEYS = "lr", "outer_lr", "momentum", "own_share"       # they change no step's time


def steps_to_loss(losses: dict[int, float]) -> tuple[float, bool]:
    """Returns them from the last losses of whole trainings, and whether these are close enough."""
    short = max((steps for steps in losses if losses[steps] > LOSS), default=0)
    long = min((steps for steps in losses if steps > short), default=0)
    if short and long:
        share = math.log(losses[short] / LOSS) / math.log(losses[short] / losses[long])
        return short * (long / short) ** share, True
    factor = (losses[short or long] / LOSS) ** (1 / EXPONENT)
    return (short or long) * factor, 1 / REACH <= factor <= REACH


def whole(steps: float) -> int:
    return int(round(steps, -1))


def show(**figures: object) -> None:
    print(json.dumps(figures), flush=True)


def sample(setting: Json) -> tuple[int, int]:
    """Returns the first steps, whose times do not recur, and then a whole number of periods."""
    if between := setting.get("between"):       # a round ends in the first step of the next
        return (between.get("growth", 16) + 1) * between["every"] + 1, 3 * between["every"]
    if "every" in setting:
        return setting["every"], 2 * setting["every"]
    return setting.get("start", 2) + 1, 5


def seconds_of(steps: float, setting: Json, seconds: list[float]) -> float:
    """Extends the times of a sample."""
    first, further = sample(setting)
    return seconds[first] + (steps - first) * (seconds[-1] - seconds[first]) / further


class Benchmark(contextlib.ExitStack):
    def __init__(self, results: Path, links: list[Link]) -> None:
        super().__init__()
        self._path, self._links, self._text = results, links, quality.dictionary("foldoc")
        results.touch()
        self._known = dict(map(json.loads, results.read_text().splitlines()))
        self._open: dict[Link | None, Jobs] = {}

    def _kept(self, key: object, measure: Callable[[], object]) -> Any:
        name = json.dumps(key, sort_keys=True)
        if name not in self._known:
            self._known[name] = measure()
            with self._path.open("a") as file:
                print(json.dumps([name, self._known[name]]), file=file)
        return self._known[name]

    def _jobs(self, link: Link | None) -> Jobs:
        if link not in self._open:
            self.close()
            self._open = {link: self.enter_context(Jobs(link, self._text))}
        return self._open[link]

    def _loss(self, setting: Json, seed: int, steps: int) -> float:
        return float(self._kept(["loss", setting, seed, steps],
                                lambda: self._jobs(None).train(setting, seed, steps).loss))

    def _trial_steps(self, setting: Json) -> float:
        length = whole(first_length(setting))
        return steps_to_loss({length: self._loss(setting, TUNING_SEED, length)})[0]

    def _steps(self, setting: Json) -> list[float]:
        """Each length is a training of its own, because the rate's schedule depends on it."""
        found: list[float] = []
        for seed in UNUSED_SEEDS[:1 if setting["system"] in FAR_BEHIND else None]:
            steps, is_close = mean(found or [self._trial_steps(setting)]), False
            losses: dict[int, float] = {}
            while not is_close:
                losses[whole(steps)] = self._loss(setting, seed, whole(steps))
                steps, is_close = steps_to_loss(losses)
            found.append(steps)
        return found

    def _sample(self, link: Link, setting: Json, turn: int) -> list[float]:
        stop = sum(sample(setting))
        return list(self._kept(["sample", link, setting, turn], lambda: self._jobs(link).train(
            setting, TUNING_SEED, stop + 1, stop).seconds))

    def _best(self, link: Link, name: str) -> Json:
        """Times only the best of the settings that differ in FREE_KEYS alone."""
        distinct = {str([item for item in each.items() if item[0] not in FREE_KEYS]): each
                    for each in sorted(TRIALS[name], key=self._trial_steps, reverse=True)}
        return min(distinct.values(), key=lambda each: seconds_of(
            self._trial_steps(each), each, self._sample(link, each, 0)))

    def _samples(self, link: Link) -> dict[str, list[float]]:
        """Chooses the settings in a first turn, and times the chosen ones in a second."""
        best = {name: self._best(link, name) for name in TRIALS}
        return {name: self._sample(link, setting, 1) for name, setting in best.items()}

    def _seconds(self, link: Link, name: str, steps: float) -> float:
        return seconds_of(steps, self._best(link, name), self._samples(link)[name])

    def _whole(self, name: str) -> tuple[int, Result]:
        """Makes a whole training over a link."""
        steps = whole(self._trial_steps(setting := self._best(CHECKED_LINK, name)))
        return steps, Result(*self._kept(
            ["whole", CHECKED_LINK, setting, steps],
            lambda: self._jobs(CHECKED_LINK).train(setting, UNUSED_SEEDS[0], steps)))

    def tune(self) -> None:
        for setting in itertools.chain(*TRIALS.values(), EXPERIMENTS):
            show(steps=round(self._trial_steps(setting)), **setting)

    def times(self) -> None:
        for link in self._links:
            for name, seconds in self._samples(link).items():
                show(**link._asdict(), **self._best(link, name), median_step_ms=round(
                    1e3 * median(b - a for a, b in itertools.pairwise(seconds)), 1))
            for name in CHECKED if link == CHECKED_LINK else ():
                steps, result = self._whole(name)
                show(**link._asdict(), name=name, steps=steps, whole_s=round(result.seconds[-1], 1),
                     product_s=round(self._seconds(link, name, steps), 1))

    def table(self) -> None:
        for link in self._links:
            steps = {name: self._steps(self._best(link, name)) for name in TRIALS}
            seconds = {name: [self._seconds(link, name, each) for each in steps[name]]
                       for name in TRIALS}
            best = min(mean(seconds[name]) for name in RIVALS)
            for name, own in seconds.items():
                show(**link._asdict(), name=name, seconds=round(mean(own), 1),
                     over_best_rival=round(mean(own) / best, 2),
                     seeds_s=[round(each, 1) for each in own], steps=list(map(round, steps[name])))
        for name in CHECKED if CHECKED_LINK in self._links else ():
            length, result = self._whole(name)
            if result.loss != self._loss(self._best(CHECKED_LINK, name), UNUSED_SEEDS[0], length):
                raise RuntimeError(f"the link has changed the loss of {name}")


def main() -> None:
    parts = ["tune", "times", "table"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", default=parts, help=", ".join(parts))
    parser.add_argument("--results", type=Path, default=HERE / "../build/bench/slow-links.jsonl")
    parser.add_argument("--link", nargs=2, type=int, action="append", metavar=("MBITS", "RTT_MS"),
                        help="instead of the published links")
    given = parser.parse_args()
    if unknown := set(given.parts) - set(parts):
        parser.error(f"no part is called {min(unknown)}")
    subprocess.run(["bash", HERE / "rivals.sh", "--install", "torchft"], check=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))     # ends the jobs
    socket.setdefaulttimeout(PATIENCE_S)
    with Benchmark(given.results, [Link(*each) for each in given.link or LINKS]) as benchmark:
        for part in given.parts:
            getattr(benchmark, part)()


if __name__ == "__main__":
    main()
