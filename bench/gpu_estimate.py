"""Estimates the step of an own loop or an unchanged program on 8 H100 per site.

Nothing here has run on a GPU. The real code runs on the simulated GPU of the tests, with tensors
that have no storage. This file prices its counts. Run it on a quiet machine, with the Python of
build/venv-oracle. The step of an unchanged program comes from `viaduct plan`, so copy new costs
into coordinator/plan/torchrun.c.
"""
from __future__ import annotations

import argparse
import importlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from viaduct.common.settings import Settings

ROOT = Path(__file__).resolve().parents[1]
ALONE_S = {"1B": 0.5, "8B": 2.0}
LINK_BYTES_PER_S, ROUND_TRIP_S = 10e9 / 8, 0.05
# Seconds for one of each count. All are added up, as if the host and the GPU took turns.
PRICES = {"host_s": 1, "kernels": 6e-6, "copies": 6e-6, "collectives": 20e-6, "waits": 20e-6,
          "kernel_bytes": 1 / 2e12, "collective_bytes": 1 / 200e9,
          "to_host_pinned_bytes": 1 / 25e9, "to_device_pinned_bytes": 1 / 25e9,
          "to_host_pageable_bytes": 1 / 10e9, "to_device_pageable_bytes": 1 / 10e9,
          "journal_bytes": 1 / 2e9, "registered_bytes": 1 / 2e9, "gloo_calls": 0.3e-3,
          "rounds": 1e-3}
CASES: dict[str, tuple[int, dict[str, Any]]] = {
    "one-site": (1, {}), "sync": (2, {}),
    "local": (2, {"mode": "local", "every": 50, "overlap": 25, "codec": "int4"})}
# Of unchanged programs: how each model trains, and how many of its layers run.
PROGRAMS = {"1B": ("ddp", 2), "8B": ("fsdp", 1)}
PARAMETERS = {"1B": 1_235_814_400, "8B": 8_030_261_248}
CORE_RATIO = 3      # a server's core against one that encrypts 1.2 GB/s with AES-GCM
TELLS_SETTINGS = """import os, time
with open(f"{os.getpid()}", "w") as file:
    file.write(os.environ["VIADUCT_LOOP"])
os.rename(file.name, "settings")
time.sleep(600)"""
Counts = Mapping[str, float]


def settings_of(sites: int, between: Mapping[str, object]) -> Settings:
    """What a rank gets from the spec that `viaduct init` writes."""
    from viaduct.common.settings import from_environment
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([ROOT / "viaduct", "init", "--torch", "--sites", str(sites)], cwd=folder,
                       check=True, capture_output=True)
        Path(folder, "train.py").write_text(TELLS_SETTINGS)
        keys = [f"sync.between.{key}={value}" for key, value in between.items()]
        with subprocess.Popen([ROOT / "viaduct", "run", "train.yaml", "export=null", *keys],
                              cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as run:
            while not Path(folder, "settings").exists():
                if run.poll() is not None:
                    sys.exit(run.communicate()[0].decode())
                time.sleep(0.1)
            run.terminate()
            run.communicate()
        os.environ["VIADUCT_LOOP"] = Path(folder, "settings").read_text()
    return from_environment()


def price_s(counts: Counts, alone: Counts | None = None) -> float:
    """What Viaduct spares of one count does not pay for another."""
    return sum(price * max(counts[key] - (alone[key] if alone else 0), 0)
               for key, price in PRICES.items())


def added_s(parts: Mapping[str, Counts], settings: Settings, alone_s: float,
            link_ratio: float) -> dict[str, float]:
    """To a mean step, by cause."""
    from viaduct.loop.checkpoint import pace_policy
    from viaduct.loop.sync.merges import merge_watch
    from viaduct.loop.sync.sites import drift
    hidden = {key: parts["average"][f"under link:{key}"] for key in PRICES}     # see simgpu/echo.py
    step = {key: sum(parts[name][key] for name in ("boundary", "backward", "average")) - hidden[key]
            for key in PRICES}
    added = {"host": max(step["host_s"] - parts["backward alone"]["host_s"], 0),
             "calls and bytes": price_s({**step, "host_s": 0}, parts["backward alone"])}
    given = parts["end_round" if settings.local else "average"]
    link_s = link_ratio * given["link_bytes"] / LINK_BYTES_PER_S + 3 * ROUND_TRIP_S
    sum_bytes = 0
    if local := settings.local:
        added["rounds"] = (price_s(given) + price_s(parts["merge"])) / local.every
        added["checks"] = price_s(parts["watch"]) * (1 / local.every + 1 / merge_watch.EVERY_STEPS)
        added["link"] = max(link_s - settings.overlap * alone_s, 0) / local.every
    elif settings.across:
        added["link"] = max(link_s, price_s(hidden))
        sum_bytes = int(given["to_device_pinned_bytes"])
    seal_s = price_s(parts["seal"])
    steps = pace_policy.interval([pace_policy.wish(pace_policy.Costs(
        seal_s, alone_s + sum(added.values()), int(parts["seal"]["to_host_pinned_bytes"]),
        sum_bytes, sum_bytes))]) if settings.paced else settings.seal_every
    if local:       # one at the round's end, and none in flight
        inside = range(max(steps, settings.overlap), local.every - steps + 1, steps)
        added["seals"] = seal_s * (1 + len(inside)) / local.every
    else:
        added["seals"] = (seal_s + (steps - 1) * sum_bytes * PRICES["journal_bytes"]) / steps
    compare_s = price_s(parts["compare"])
    added["hashes"] = compare_s / drift.EVERY_STEPS if settings.across else 0
    added["checkpoints"] = (seal_s + compare_s) / (
        settings.checkpoint_every or settings.checkpoint_every_s / alone_s)
    return added


class Costs(NamedTuple):
    """Holds what an unchanged program pays on any link. plan/torchrun.c has the last ones."""

    link_bytes: float   # of an exchange, each way
    step_s: float       # holds up the program in each step
    round_s: float      # and in each round of local steps
    rank_s: float       # the busiest other thread of a rank needs this for an exchange
    server_s: float
    gpu_s: float        # likewise the streams beside the program's
    ahead_bytes: float  # that a site sends before it needs an answer


def costs_of(parts: Mapping[str, Counts]) -> Costs:
    def priced_s(counts: Counts, prefix: str = "", alone: Counts | None = None) -> float:
        def chosen(of: Counts) -> Counts:
            return {key: of[prefix + key] / (CORE_RATIO if key == "host_s" else 1)
                    for key in PRICES}
        return price_s(chosen(counts), chosen(alone) if alone else None)
    step_s, exchange = priced_s(parts["step"], "", parts["alone"]), parts["step"]
    if "round" in parts:    # the GPU is busy all the time, so all its work counts
        exchange = parts["round"]
        round_s, gpu_s = priced_s(exchange), 0.0
    else:
        round_s, gpu_s = 0.0, min(priced_s(exchange, "beside:", parts["alone"]), step_s)
    return Costs(exchange["link_bytes"], step_s - gpu_s, round_s,
                 max(exchange["python_s"], exchange["thread_s"]) / CORE_RATIO,
                 exchange["server_s"] / CORE_RATIO, gpu_s,
                 parts.get("unanswered", exchange)["link_bytes"])


def planned(case: str, model: str, bytes_per_s: float, gpus: int) -> dict[str, Any]:
    """Returns what `viaduct plan` predicts for an unchanged program at two sites."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").touch()
        Path(folder, "job.yaml").write_text(json.dumps({
            "viaduct": "v1", "name": "gpt", "parallel": "torchrun", "export": None,
            "worker": {"program": "train.py"}, "sync": {"between": CASES[case][1]},
            "coordinator": {"listen": "127.0.0.1:7000", "address": "127.0.0.1:7000"},
            "sites": [{"name": "a", "via": "local", "ranks": gpus, "ps_shards": 2 * gpus},
                      {"name": "b", "via": "join", "ranks": gpus, "ps_shards": 0}]}))
        found: dict[str, Any] = json.loads(subprocess.check_output(
            [ROOT / "viaduct", "plan", "job.yaml", "--json", "--model", str(PARAMETERS[model]),
             "--link", f"{8e-9 * bytes_per_s:g}Gbit/s,{1e3 * ROUND_TRIP_S / 2:g}ms",
             "--shard", str(gpus if PROGRAMS[model][0] == "fsdp" else 1),
             "--step-time", str(ALONE_S[model])], cwd=folder))
    return found


def print_counts(parts: Mapping[str, Counts]) -> None:
    for name, counts in parts.items():
        print(f"    {name}:", json.dumps({key: float(f"{amount:.3g}") for key, amount
                                          in sorted(counts.items()) if amount and ":" not in key}))


def print_program(case: str, model: str, costs: Costs, gpus: int) -> None:
    for rate in (10e9 / 8, 100e9 / 8) if case == "sync" else (LINK_BYTES_PER_S,):
        alone_s, bytes_s = ALONE_S[model], costs.link_bytes / rate
        plan = planned(case, model, rate, gpus)
        step_s, slowest = plan["step_seconds_predicted"], plan["slowest_stage"]
        ratio = (f"alone plus {(step_s - alone_s) / bytes_s:.2f} times the link's {bytes_s:.2f} s"
                 if case == "sync" else f"{step_s / alone_s:.3f} times alone")
        print(f"{case} {model}, {8 * rate / 1e9:g} Gbit/s: an estimated {step_s:.3f} s, {ratio}; "
              f"the slowest stage is {slowest}")
    print("    counted now, for coordinator/plan/torchrun.c:",
          ", ".join(f"{name} {each:.3g}" for name, each in costs._asdict().items()))


def estimate_programs(options: argparse.Namespace) -> None:
    runs = importlib.import_module("simgpu.world_counts")
    with runs.forking() as python:
        for case in options.cases:
            for model in options.models if case in CASES else ["8B"]:
                kind, layers = PROGRAMS[model]
                run = python, kind if case in CASES else case, model, layers, options.gpus
                if case == "local":
                    parts = runs.count_local(*run, {**CASES[case][1], "outer": "auto"})
                else:
                    parts = runs.count_sync(*run, options.steps if case == "sync" else 1)
                if case in CASES:
                    print_program(case, model, costs_of(parts), options.gpus)
                if "memory" in parts:
                    extra_bytes = max(part["extra_bytes"] for part in parts.values())
                    print(f"{case} {model}: {extra_bytes / 1e9:.2f} GB more on a GPU")
                print_counts(parts if options.counts else {})


def estimate_own_loops(options: argparse.Namespace) -> None:
    count = importlib.import_module("simgpu.step_counts").count
    for case in options.cases:
        sites, between = CASES[case]
        settings, codec = settings_of(sites, between), between.get("codec", "none")
        for model in options.models:
            parts = count(model, settings, codec, options.steps, options.gpus)
            alone_s = ALONE_S[model]
            added = added_s(parts, settings, alone_s, options.link_ratio)
            total_s = sum(added.values())
            bytes_s = parts["average"]["link_bytes"] / LINK_BYTES_PER_S
            ratio = (f"alone plus {total_s / bytes_s:.3f} times the link's {bytes_s:.1f} s"
                     if case == "sync" else f"{1 + total_s / alone_s:.3f} times alone")
            print(f"{case} {model}: an estimated {alone_s + total_s:.3f} s, {ratio}; "
                  f"{parts['memory']['extra_bytes'] / 1e9:.2f} GB more on a GPU\n    ms:",
                  ", ".join(f"{name} {1e3 * each:.1f}" for name, each in added.items()), flush=True)
            print_counts(parts if options.counts else {})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parallel", choices=["script", "torchrun"], default="script")
    parser.add_argument("--models", nargs="+", choices=ALONE_S, default=list(ALONE_S))
    parser.add_argument("--cases", nargs="+", choices=[*CASES, "megatron"],
                        help="one-site is only for script, and megatron only for torchrun")
    parser.add_argument("--gpus", type=int, default=8, help="of a site")
    parser.add_argument("--steps", type=int, default=4, help="whose medians count")
    parser.add_argument("--link-ratio", type=float, default=1.1,
                        help="an own loop's exchange over the time that its bytes need")
    parser.add_argument("--counts", action="store_true", help="print them too")
    options = parser.parse_args()
    cases = list(CASES) if options.parallel == "script" else ["sync", "local", "megatron"]
    options.cases = options.cases or cases
    if not set(options.cases) <= set(cases):
        parser.error(f"--parallel {options.parallel} has the cases {', '.join(cases)}")
    sys.path[:0] = [str(ROOT / folder) for folder in ("python", "tests", "tests/e2e")]
    (estimate_own_loops if options.parallel == "script" else estimate_programs)(options)


if __name__ == "__main__":
    main()
