"""The loss of local steps above tuned synchronous training, from real runs.

Only synchronous training is tuned, by its mean loss over three seeds, and each local run gets its
script. It is one plain process; `baseline` shows that a run gives the same loss. `changes` alters
one thing per run, with the first seed. Its best setting with overlap and int4 is the candidate.
`seeds`, `four`, `fine-tuning`, `cnn` and `muon` try the candidate on what the tuning never saw.
`unchanged` compares a DDP program with its port. `proposals` has the longer rounds that
`viaduct plan --link` may propose. `rounding` tries an unchanged program's codecs at four sites.

The same command continues, also inside a port's run. The machine may be busy with other work.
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
    "short": Job(steps=3000, batch=8, context=32, width=256, layers=4, held_back=4096, lr=6e-4),
    "trial": Job(steps=60, batch=16, context=32, width=16, layers=1, held_back=256, lr=4e-3)}
TUNING_SEEDS, UNUSED_SEEDS = (1, 2, 3), (11, 12, 13)
BATCH_MIN = 4       # a row for each of four sites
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
PROPOSALS: dict[str, Json] = {      # those of coordinator/plan/losses.c, besides AUTO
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
    """Synchronous training is one process with the samples of all."""

    def __init__(self, args: argparse.Namespace, runs: Runs) -> None:
        self._runs, self._setting, self._tunes = runs, args.setting, args.size != "trial"
        self._first = SIZES[args.size]._replace(data=dictionary("gcide"))
        self._batch: int | None = args.batch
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

    def _mean_loss(self, job: Job) -> float:
        """Averages over the tuning's seeds, which can differ by more than two rates do."""
        return statistics.mean(self._loss(job._replace(seed=seed)) for seed in TUNING_SEEDS)

    def _with_best_rate(self, job: Job) -> Job:
        """Halves or doubles it while the loss falls, so the best is never at the edge."""
        for factor in (0.5, 2) if self._tunes else ():
            while self._mean_loss(job) > self._mean_loss(other := job._replace(lr=job.lr * factor)):
                job = other
        return job

    def _with_batch(self, job: Job, batch: int) -> Job:
        """Returns the job with equally many letters, at the best rate for that batch."""
        return self._with_best_rate(job._replace(
            batch=batch, steps=self._first.steps * self._first.batch // batch))

    @functools.cached_property
    def _tuned(self) -> Job:
        """Halves or doubles the batch while the loss falls."""
        job = self._with_batch(self._first, self._batch or self._first.batch)
        tried = {job.batch}
        for factor in (0.5, 2) if self._tunes and not self._batch else ():
            while (batch := int(job.batch * factor)) >= BATCH_MIN and batch not in tried:
                tried.add(batch)
                job = min(job, self._with_batch(job, batch), key=self._mean_loss)
        print(f"baseline: rate {job.lr:g}, batch {job.batch} of {sorted(tried)}", flush=True)
        return job

    @functools.cached_property
    def _candidate(self) -> Json:
        setting = self._setting or CHANGES[min(
            (name for name in CHANGES if "codec" in CHANGES[name]),
            key=lambda name: self._above(name, self._tuned, CHANGES[name]))]
        print("candidate:", json.dumps(setting), flush=True)
        return setting

    def baseline(self) -> None:
        job = self._first._replace(steps=SIZES["trial"].steps, held_back=SIZES["trial"].held_back)
        if self._above("a synchronous run", job, {"mode": "sync"}, sites=1):
            raise RuntimeError("a plain process and a run of one site end at different losses")

    def unchanged(self) -> None:
        job = self._tuned._replace(seed=UNUSED_SEEDS[0])
        self._above("candidate", job, self._candidate)
        self._above("candidate, unchanged", job, {**self._candidate, "parallel": "torchrun"})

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

    def rounding(self) -> None:
        """At four sites, a codec rounds each addend of an unchanged program, and then the sum."""
        jobs = [self._first._replace(seed=seed, steps=self._first.steps // 3)
                for seed in UNUSED_SEEDS]
        local = {**PLAIN, "outer": "auto"}
        for name, setting in (("int8", {"codec": "int8"}), ("local steps", local),
                              ("local steps, int4", {**local, "codec": "int4"})):
            found = [self._above(name, job, {**setting, "parallel": "torchrun"}, 4) for job in jobs]
            print(f"{name} at 4 sites: {statistics.mean(found):+.2%}", flush=True)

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
    parts = ["baseline", "changes", "seeds", "unchanged", "proposals", "alone", "fine-tuning",
             "cnn", "four", "muon", "rounding"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", default=parts, help=", ".join(parts))
    parser.add_argument("--size", choices=SIZES, default="full",
                        help="trial shows only that the runs work")
    parser.add_argument("--folder", type=Path, default=ROOT / "build/bench/quality")
    parser.add_argument("--batch", type=int, help="tunes only the rate, for this batch")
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
