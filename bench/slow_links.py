"""Speed and loss of `overlap` and top-k over slow links, from the same runs. As root, for hours.

Two sites, each on one core, train the GPT of links/letters.py. The links have 50 ms each way, and
are scaled to the model: one fp32 exchange takes as long as 100 steps on `slow`, and 1,000 on
`thin`, which also loses 1 % of its packets. Each setting runs over its link and over a fast one.
Its loss is compared with synchronous training of the same seed, at that training's best rate. The
part `rivals` compares the time to the same loss on `slow` with torchft and hivemind. The part
`proposals` has the losses of settings with the default outer step.

Each finished run is a line of --results, and is not repeated. So the same command continues.
"""
from __future__ import annotations

import argparse
import fcntl
import json
import math
import signal
import statistics
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

from links import systems
from links.systems import ROOT, Json, Wire

FOLDER = ROOT / "build/bench"
DELAY_MS = 50
FIRST_RATE, RATE_FACTOR = 6e-4, 1.5
RATE_SHARE = "rate_share"       # in a setting: of the best rate of synchronous training


def local(every: int, overlap: int, growth: int, codec: str, **more: Any) -> Json:
    return {"mode": "local", "every": every, "overlap": overlap, "growth": growth, "codec": codec,
            **more}


def diloco(every: int, fragments: int, delay: int, momentum: float) -> Json:
    return {"every": every, "fragments": fragments, "delay": delay, "momentum": momentum,
            "own_share": 0.5 if delay else 0.0}


class Link(NamedTuple):
    exchange_steps: int     # that one fp32 exchange takes
    packet_loss: float
    between: Json


# Tuned for this job with another seed.
TUNED: Json = {"density": 1 / 128, "outer": {"lr": 5, "momentum": 0}, RATE_SHARE: 0.5}
LINKS = {"slow": Link(100, 0.0, local(16, 12, 0, "top-k", **TUNED)),
         "thin": Link(1000, 0.01, local(20, 15, 0, "top-k", **TUNED))}
PROPOSALS = [local(50, 25, 16, "int4"), local(50, 25, 16, "top-k"), local(200, 100, 16, "int4")]
# A quarter of the model crosses in 25 steps and a few round trips. torchft's example has 0.9.
RIVALS = {"torchft": [diloco(160, 4, 35, 0.6), {**diloco(160, 4, 35, 0.9), RATE_SHARE: 0.5},
                      diloco(250, 1, 0, 0.6)],
          "hivemind": [{"every": 150}, {"every": 50}, {"every": 500}]}
FULL = {"steps": 3000, "width": 256, "layers": 4, "batch": 4, "context": 32, "held_back": 4096}
TRIAL = {**FULL, "steps": 48, "width": 64, "held_back": 256}
TRIAL_DIVISOR = 10      # of all lengths of rounds and delays


class Enough(Exception):
    """The runs that were asked for are made."""


class Results:
    """Of all runs so far, also of earlier calls."""

    def __init__(self, args: argparse.Namespace) -> None:
        self._path, self._left, self._trial = args.results, args.runs, args.trial
        self._job = {"text": str(args.text.resolve()), **(TRIAL if args.trial else FULL)}
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._held = self._path.open("a")
        try:
            fcntl.flock(self._held, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise RuntimeError("it runs already, and a second one would spoil its times") from None

    def of(self, system: str, setting: Json, seed: int, lr: float,
           wire: Wire | None = None) -> Json:
        if self._trial:
            setting = {**setting, **{key: setting[key] // TRIAL_DIVISOR
                                     for key in ("every", "overlap", "delay") if key in setting}}
        setting = dict(setting)
        job = {**self._job, "seed": seed, "lr": lr * setting.pop(RATE_SHARE, 1)}
        run = {"system": system, "setting": setting, "job": job, "wire": wire and list(wire)}
        for line in map(json.loads, self._path.read_text().splitlines()):
            if line["run"] == run:
                return dict(line)
        if self._left == 0:
            raise Enough
        self._left -= 1
        print(f"runs {json.dumps(run)}", file=sys.stderr, flush=True)
        line = {"run": run, **systems.train(system, job, setting, wire, FOLDER / "slow-links-run")}
        with self._path.open("a") as file:
            file.write(json.dumps(line) + "\n")
        print({key: line[key] for key in line if key not in ("run", "curve")}, file=sys.stderr)
        return line


def best_rate(results: Results, seed: int) -> float:
    """Raises or lowers it while the loss falls."""
    def rate(power: int) -> float:
        return float(f"{FIRST_RATE * RATE_FACTOR ** power:.3g}")

    def loss(power: int) -> float:
        return float(results.of("synchronous", {}, seed, rate(power))["loss"])

    best = 0
    while (better := min(best, best - 1, best + 1, key=loss)) != best:
        best = better
    return rate(best)


def seconds_to(loss: float, curve: list[list[float]]) -> float:
    """Until a curve of steps, seconds and losses first reaches the loss."""
    at = next(i for i, point in enumerate(curve) if point[2] <= loss)
    if at == 0:
        return curve[0][1]
    (_, before_s, above), (_, after_s, below) = curve[at - 1:at + 1]
    return before_s + (after_s - before_s) * (above - loss) / (above - below)


class Benchmark:
    def __init__(self, args: argparse.Namespace) -> None:
        self._results, self._seeds, self._tries = Results(args), args.seeds, args.tries
        self._between = args.between
        self._lr = args.rate or best_rate(self._results, args.seeds[0])

    def _wire(self, link: Link) -> Wire:
        """One run sets the rates of both links, for all systems and seeds."""
        fast = self._results.of("viaduct", LINKS["slow"].between, self._seeds[0], self._lr)
        mbits = 32e-6 * fast["parameters"] / (link.exchange_steps * fast["step_s"])
        return Wire(mbits, DELAY_MS, link.packet_loss)

    def _above_sync(self, result: Json, seed: int) -> float:
        sync = self._results.of("synchronous", {}, seed, self._lr)
        return float(result["loss"] / sync["loss"] - 1)

    def _row(self, link: Link, between: Json, seed: int) -> Json:
        fast, slow = (self._results.of("viaduct", between, seed, self._lr, wire)
                      for wire in (None, self._wire(link)))
        if slow["loss"] != fast["loss"]:
            raise RuntimeError(f"the link has changed the loss of {between}, seed {seed}")
        return {"seed": seed, "loss_above_sync": self._above_sync(slow, seed),
                "share_of_speed": fast["seconds"] / slow["seconds"],
                # The same, if the speed of the CPU had not changed between the two runs.
                "share_of_busy_time": slow["busy_share"] / fast["busy_share"]}

    def link(self, name: str) -> Json:
        between = self._between or LINKS[name].between
        rows = [self._row(LINKS[name], between, seed) for seed in self._seeds]
        means = {key: statistics.mean(row[key] for row in rows) for key in rows[0] if key != "seed"}
        return {"link": name, "mbits": self._wire(LINKS[name]).mbits, "between": between,
                "lr": self._lr, **means, "seeds": rows}

    def proposals(self) -> Json:
        """Over a fast link, which gives the same loss."""
        seed = self._seeds[0]
        return {"proposals": [{"between": between, "loss_above_sync": self._above_sync(
            self._results.of("viaduct", between, seed, self._lr), seed)} for between in PROPOSALS]}

    def rivals(self) -> Json:
        """With each setting, the time to the lowest loss that it and Viaduct both reach. The
        highest ratio is that of the best rival."""
        link, rows = LINKS["slow"], []
        alike = self._seeds[0], self._lr, self._wire(link)
        own = self._results.of("viaduct", self._between or link.between, *alike)
        for name, settings in RIVALS.items():
            for setting in settings[:self._tries]:
                rival = self._results.of(name, setting, *alike)
                loss = max(min(point[2] for point in each["curve"]) for each in (own, rival))
                own_s, rival_s = (seconds_to(loss, each["curve"]) for each in (own, rival))
                rows.append({"system": name, "setting": setting, "last_loss": rival["loss"],
                             "all_seconds": rival["seconds"], "same_loss": loss,
                             "seconds": rival_s, "viaduct_seconds": own_s,
                             "ratio": own_s / rival_s})
        return {"time_to_same_loss": max(row["ratio"] for row in rows), "last_loss": own["loss"],
                "all_seconds": own["seconds"], "rivals": rows}


def dictionary() -> Path:
    """Unpacks Debian's package, because installing it would start a server."""
    path = FOLDER / "gcide/usr/share/dictd/gcide.dict.dz"
    if not path.exists():
        FOLDER.mkdir(parents=True, exist_ok=True)
        subprocess.run("apt-get download -q dict-gcide >&2 && dpkg -x dict-gcide_*.deb gcide",
                       shell=True, check=True, cwd=FOLDER)
    return path


def main() -> None:
    parts = [*LINKS, "rivals", "proposals"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", default=parts, help=", ".join(parts))
    parser.add_argument("--results", type=Path, default=FOLDER / "slow-links.jsonl")
    parser.add_argument("--runs", type=int, default=math.inf, help="ends after so many new runs")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--tries", type=int, default=3, help="settings of each rival")
    parser.add_argument("--between", type=json.loads, help="another setting, as JSON")
    parser.add_argument("--rate", type=float, help="of AdamW, instead of the search for the best")
    parser.add_argument("--text", type=Path, help="instead of Debian's dict-gcide")
    parser.add_argument("--trial", action="store_true",
                        help="48 steps of a small model: shows only that the runs work")
    args = parser.parse_args()
    if unknown := set(args.parts) - set(parts):
        parser.error(f"no part is called {min(unknown)}")
    args.text = args.text or dictionary()
    subprocess.run(["bash", "tests/oracle/venv.sh"], cwd=ROOT, check=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))     # ends the processes of a run
    try:
        benchmark = Benchmark(args)
        for part in args.parts:
            result = benchmark.link(part) if part in LINKS else getattr(benchmark, part)()
            print(json.dumps(result), flush=True)
    except Enough:
        print("more runs are needed: the same command continues", file=sys.stderr)
    except RuntimeError as why:
        sys.exit(f"slow_links.py: {why}")


if __name__ == "__main__":
    main()
