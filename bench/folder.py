"""Measures what checkpoint.folder costs an unchanged program. A JSON line per part.

Two sites of one rank have folders of their own. It needs root, for two network namespaces.
"""
from __future__ import annotations

import argparse
import contextlib
import json
import socket
import time
from statistics import median

from one_world import FIRST_PORT, HERE, Job, Json, compare

LOCAL_STEPS = {"between": {"mode": "local", "every": 50, "growth": 0}}
PATIENCE_S = 600


class Saver(Job):
    script, site_ranks = HERE / "folder_script.py", 1

    def begin(self, port: int, **keys: object) -> Saver:
        self.viaduct(port, None, checkpoint={"folder": "out"}, **keys)
        assert len(set(self.ask("folder"))) == 2, "the sites share a folder"
        self.ask("steps", 3)
        return self

    def copies(self) -> set[str]:
        """Returns the copies that both sites have."""
        return set.intersection(*({each.name for each in self.folder.glob(f"*/ckpt/{site}/step-*")}
                                  for site in "ab"))

    def steps_until_copy(self, known: set[str]) -> list[float]:
        seconds: list[float] = []
        while not self.copies() - known:
            seconds += self.seconds("steps", 5)
        return seconds


def large_save(stack: contextlib.ExitStack, sites: compare.FarSites,
               given: argparse.Namespace) -> Json:
    ours = stack.enter_context(Saver(sites)).begin(FIRST_PORT, sync=LOCAL_STEPS)
    plain, size_bytes = stack.enter_context(Saver(sites)), int(given.gb * 1e9)
    plain.torchrun(FIRST_PORT + 1)
    plain.ask("steps", 3)
    figures: Json = {}
    usual, known = ours.seconds("steps", 100), ours.copies()
    for name, job in ("torchrun", plain), ("viaduct", ours):
        job.ask("draw", size_bytes)
        times = job.ask("save", "model.pt")
        write_s, stall_s = max(each[0] for each in times), max(map(sum, times))
        figures[name] = {"write_s": round(write_s, 2), "stall_s": round(stall_s, 2)}
        (plain.folder / "out/model.pt").unlink(missing_ok=True)
    began = time.monotonic() - (stall_s - write_s)
    steps = ours.steps_until_copy(known)
    copy_s, link_s = time.monotonic() - began, 8 * size_bytes / given.mbits / 1e6
    return {**figures, "copy_s": round(copy_s, 1), "copy_by_link": round(copy_s / link_s, 3),
            "step_ms": {name: {"mean": round(1e3 * sum(each) / len(each), 1),
                               "max": round(1e3 * max(each))}
                        for name, each in (("usual", usual), ("beside_the_copy", steps))}}


def ten_saves(stack: contextlib.ExitStack, sites: compare.FarSites, _: argparse.Namespace) -> Json:
    job, size_bytes = stack.enter_context(Saver(sites)).begin(FIRST_PORT), 40_000_000
    rows = []
    for number in range(10):
        job.ask("draw", size_bytes)
        known, crossed, read = job.copies(), sites.crossed(), dict(job.ask("read_bytes"))
        job.ask("save", f"model-{number}.pt")
        job.steps_until_copy(known)
        rows.append([sites.crossed() - crossed,
                     *(now - read[rank] for rank, now in sorted(job.ask("read_bytes")))])
    return {name: [round(each / size_bytes, 3) for each in column]
            for name, column in zip(("on_the_link", "writer_reads", "receiver_reads"), zip(*rows))}


def many_files(stack: contextlib.ExitStack, sites: compare.FarSites,
               given: argparse.Namespace) -> Json:
    empty, full = (stack.enter_context(Saver(sites)).begin(FIRST_PORT + at) for at in range(2))
    began = time.monotonic()
    full.ask("fill", given.files)
    figures: Json = {"write_and_barrier_s": round(time.monotonic() - began, 1)}
    full.steps_until_copy(set())
    figures["until_the_copy_s"] = round(time.monotonic() - began, 1)
    full.ask("steps", 100)
    for name, order in ("step", ("steps", 10)), ("barrier", ("calls", 10, 0)):
        turns = [[sum(job.seconds(*order)) / 10 for job in (empty, full)] for _ in range(30)]
        figures[name] = {"empty_ms": round(1e3 * median(each[0] for each in turns), 2),
                         "full_ms": round(1e3 * median(each[1] for each in turns), 2),
                         "ratio": round(median(b / a for a, b in turns), 4)}
    return figures


def beside_sums(stack: contextlib.ExitStack, sites: compare.FarSites,
                given: argparse.Namespace) -> Json:
    job = stack.enter_context(Saver(sites)).begin(FIRST_PORT)
    second_bytes = int(given.mbits * 125e3)
    alone = job.seconds("calls", 8, second_bytes)[2:]
    job.ask("draw", 10 * second_bytes)
    job.ask("save", "model.pt")
    beside = job.seconds("calls", 8, second_bytes)[2:]
    return {"sum_beside_a_file_by_alone": round(sum(beside) / sum(alone), 3)}


PARTS = {"save": large_save, "ten": ten_saves, "files": many_files, "sums": beside_sums}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", nargs="?", choices=PARTS, help="default: all")
    parser.add_argument("--gb", type=float, default=2)
    parser.add_argument("--files", type=int, default=100_000)
    parser.add_argument("--mbits", type=float, default=200)
    parser.add_argument("--rtt-ms", type=float, default=20)
    given = parser.parse_args()
    socket.setdefaulttimeout(PATIENCE_S)
    for name in [given.part] if given.part else PARTS:
        with contextlib.ExitStack() as stack:
            sites = stack.enter_context(compare.FarSites(given.mbits, given.rtt_ms / 2))
            figures = PARTS[name](stack, sites, given)
            print(json.dumps({"bench": f"folder_{name}", **figures}), flush=True)


if __name__ == "__main__":
    main()
