"""The loss of local steps above tuned synchronous training, from real runs.

Only synchronous training is tuned, and each local run gets its script. `changes` alters one thing
per run, with the tuning's seed. Its best setting with overlap and int4 is the candidate. `seeds`,
`four`, `fine-tuning`, `cnn` and `muon` try the candidate on what the tuning never saw.
`proposals` has the longer rounds that `viaduct plan --link` may propose.

The same command continues, also inside a stopped run. The machine may be busy with other work.
After a change of Viaduct's arithmetic, use a new --folder.
"""
from __future__ import annotations

import argparse
import collections
import functools
import json
import math
import signal
import statistics
import subprocess
import sys
from pathlib import Path

from quality_runs import ROOT, Enough, Job, Json, Runs

IMAGES = "/usr/share/datasets/fashion-mnist"
SIZES = {       # `lr` is where the search begins
    "full": Job(steps=6000, batch=32, context=64, width=128, layers=3, held_back=8192, lr=3e-3),
    "small": Job(steps=4500, batch=16, context=32, width=64, layers=2, held_back=8192, lr=8e-3),
    "trial": Job(steps=60, batch=16, context=32, width=16, layers=1, held_back=256, lr=4e-3)}
UNUSED_SEEDS = 11, 12, 13
# By dictionary. The first has shown that `auto` needs less momentum; the second tries that.
FINE_TUNING_STEPS = {"foldoc": 600, "wn": 1300}

# A setting has keys of sync.between, and `rate_share` scales the script's learning rate. Defaults
# are written out, so old results stay true.
PLAIN: Json = {"mode": "local", "every": 30, "growth": 16, "outer": {"lr": 0.7, "momentum": 0.6}}
SLOW_LINK: Json = {**PLAIN, "overlap": 15, "codec": "int4"}
AUTO: Json = {**SLOW_LINK, "outer": "auto"}
CHANGES: dict[str, Json] = {
    "default": PLAIN,
    "overlap": {**PLAIN, "overlap": 15},
    "overlap, int4": SLOW_LINK,
    "momentum 0.7": {**SLOW_LINK, "outer": {"lr": 0.7, "momentum": 0.7}},
    "auto": AUTO,
    "half the rate": {**SLOW_LINK, "rate_share": 0.5},
    "half the rate, momentum 0.9": {**SLOW_LINK, "outer": {"lr": 0.5, "momentum": 0.9},
                                    "rate_share": 0.5},
    "plain mean": {**SLOW_LINK, "outer": {"lr": 1, "momentum": 0}}}
PROPOSALS: dict[str, Json] = {      # those of plan/losses.c, besides AUTO
    "auto, rounds of 100": {**AUTO, "every": 100, "overlap": 50},
    "auto, rounds of 200": {**AUTO, "every": 200, "overlap": 100},
    "top-k, rounds of 100": {**SLOW_LINK, "every": 100, "overlap": 50, "codec": "top-k"}}


def dictionary(name: str) -> str:
    """Unpacks Debian's package, because installing it would start a server."""
    folder = ROOT / "build/bench"
    path = folder / name / f"usr/share/dictd/{name}.dict.dz"
    if not path.exists():
        folder.mkdir(parents=True, exist_ok=True)
        subprocess.run(f"apt-get download -q dict-{name} >&2 && dpkg -x dict-{name}_*.deb {name}",
                       shell=True, check=True, cwd=folder)
    return str(path)


class Benchmark:
    """Synchronous training is one site with the samples of all."""

    def __init__(self, args: argparse.Namespace, runs: Runs) -> None:
        self._runs, self._setting, self._tunes = runs, args.setting, args.size != "trial"
        self._first = SIZES[args.size]._replace(data=dictionary("gcide"))
        self._shown: set[str] = set()

    def _show(self, name: str, job: Job, result: Json, above: str = "") -> None:
        line = (f"{name:38} {job.optimizer:5} sites {job.sites} seed {job.seed:<2} "
                f"{job.steps:5} x {job.batch:<2} lr {job.lr:<8g} loss {result['loss']:.4f} {above}")
        if line not in self._shown:
            self._shown.add(line)
            print(line, *result["notices"], flush=True)

    def _loss(self, job: Job) -> float:
        result = self._runs.result(job, {})
        self._show("synchronous", job, result)
        return float(result["loss"])

    def _above(self, name: str, job: Job, setting: Json, sites: int = 2) -> float:
        base, between = self._loss(job), dict(setting)
        job = job._replace(sites=sites, rate_share=float(between.pop("rate_share", 1)))
        result = self._runs.result(job, between)
        above = float(result["loss"] / base - 1)
        self._show(name, job, result, f"{above:+.2%}")
        return above

    def _with_best_rate(self, job: Job) -> Job:
        """Halves or doubles it while the loss falls, so the best is never at the edge."""
        for factor in (0.5, 2) if self._tunes else ():
            while self._loss(job) > self._loss(other := job._replace(lr=job.lr * factor)):
                job = other
        return job

    @functools.cached_property
    def _tuned(self) -> Job:
        """Also tries half and twice the batch, with equally many letters."""
        job = self._with_best_rate(self._first)
        others = [job._replace(batch=int(job.batch * factor), steps=int(job.steps / factor),
                               lr=float(f"{job.lr * math.sqrt(factor):.2g}"))
                  for factor in (0.5, 2) if self._tunes]
        return self._with_best_rate(min([job, *others], key=self._loss))

    @functools.cached_property
    def _candidate(self) -> Json:
        setting = self._setting or CHANGES[min(
            (name for name in CHANGES if "codec" in CHANGES[name]),
            key=lambda name: self._above(name, self._tuned, CHANGES[name]))]
        print("candidate:", json.dumps(setting), flush=True)
        return setting

    def changes(self) -> None:
        for name, setting in ({"candidate": self._setting} if self._setting else CHANGES).items():
            self._above(name, self._tuned, setting)

    def proposals(self) -> None:
        for name, setting in PROPOSALS.items():
            self._above(name, self._tuned, setting)

    def alone(self) -> None:
        """One of the two sites, in the same time. It gets its own best rate."""
        job = self._with_best_rate(self._tuned._replace(batch=self._tuned.batch // 2))
        above = self._loss(job) / self._loss(self._tuned) - 1
        self._show("one site alone", job, self._runs.result(job, {}), f"{above:+.2%}")

    def seeds(self, sites: int = 2) -> None:
        found = [self._above("candidate", self._tuned._replace(seed=seed), self._candidate, sites)
                 for seed in UNUSED_SEEDS]
        print(f"unused seeds at {sites} sites: {statistics.mean(found):+.2%} "
              f"({min(found):+.2%} to {max(found):+.2%})", flush=True)

    def four(self) -> None:
        self.seeds(4)

    def _unseen(self, name: str, job: Job) -> None:
        candidate = self._candidate
        job = self._with_best_rate(job._replace(seed=UNUSED_SEEDS[0]))
        self._above(f"{name}: candidate", job, candidate)
        self._above(f"{name}: default, overlap, int4", job, SLOW_LINK)

    def fine_tuning(self) -> None:
        job = self._tuned
        for name, steps in FINE_TUNING_STEPS.items():
            self._unseen("fine-tuning", job._replace(
                data=dictionary(name), steps=min(steps, job.steps), lr=job.lr / 2,
                first_weights=str(self._runs.folder_of(job, {}) / "weights.pt")))

    def cnn(self) -> None:
        job = self._first
        self._unseen("cnn", job._replace(data=IMAGES, optimizer="sgd", batch=2 * job.batch,
                                         lr=0.04))

    def muon(self) -> None:
        self._unseen("muon", self._tuned._replace(optimizer="muon"))


def main() -> None:
    parts = ["changes", "seeds", "proposals", "alone", "fine-tuning", "cnn", "four", "muon"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", default=parts, help=", ".join(parts))
    parser.add_argument("--size", choices=SIZES, default="full",
                        help="trial shows only that the runs work")
    parser.add_argument("--folder", type=Path, default=ROOT / "build/bench/quality")
    parser.add_argument("--runs", type=int, default=math.inf, help="ends after so many new runs")
    parser.add_argument("--setting", type=lambda text: CHANGES.get(text) or {
        **SLOW_LINK, **json.loads(text)}, help="another candidate: a row's name, or keys as JSON")
    args = parser.parse_args()
    if unknown := set(args.parts) - set(parts):
        parser.error(f"no part is called {min(unknown)}")
    subprocess.run(["bash", "tests/oracle/venv.sh", "torch"], cwd=ROOT, check=True)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    runs, failure = Runs(args.folder.resolve(), args.runs), None
    benchmark = Benchmark(args, runs)
    for part in args.parts:
        try:
            getattr(benchmark, part.replace("-", "_"))()
        except Enough:
            print(f"{part}: needs more runs", flush=True)
        except RuntimeError as why:
            print(failure := f"{part}: {why}", flush=True)
    for key in ("notices", "events"):
        counts = sum((collections.Counter(each[key]) for each in runs.used.values()),
                     collections.Counter[str]())
        print(f"{key} in {len(runs.used)} runs: {json.dumps(counts)}")
    sys.exit(failure)


if __name__ == "__main__":
    main()
