"""Counts the bytes that an unchanged program sends between its sites. A JSON line per row.

No time is measured, so the machine may be busy.
"""
from __future__ import annotations

import argparse
import contextlib
import http.client
import importlib
import itertools
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from one_world import HERE, PATIENCE_S, VIADUCT, Json, harness

sys.path.append(str(HERE.parent / "tests"))
forks = importlib.import_module("loop.forks")

BITS = {"none": 32, "bf16": 16, "int8": 8.125, "int4": 4.25}
ELEMENTS, STEPS = 2_500_000, 4
TOPOLOGIES = "mesh", "gateway", "hub"
QUIET_S = 2.5           # a count needs up to 1.5 s to reach the coordinator
IDLE_BYTES = 100_000    # in that time; the sites also talk while the program rests
PYTHON = """#!/bin/sh
case "$1 $2" in "-m viaduct.torchrun") shift 2 ;; *) exec {python} "$@" ;; esac
TEST_SITECUSTOMIZE=1 TEST_PASS_SIGNALS=1 exec {python} -m viaduct.torchrun {forking} "$@"
"""


@contextlib.contextmanager
def forked_ranks() -> Iterator[None]:
    """Spares each rank the import of PyTorch, which would be most of this benchmark's time."""
    with forks.python() as forking, tempfile.TemporaryDirectory() as folder:
        (python := Path(folder, "python3")).write_text(PYTHON.format(
            python=shlex.quote(sys.executable), forking=shlex.quote(forking)))
        python.chmod(0o755)
        os.environ["PATH"] = f"{folder}:{os.environ['PATH']}"
        yield


def settled_counts(address: str) -> list[float]:
    """Returns what each site has sent so far, once those counts rest."""
    def counts() -> list[float]:
        with contextlib.closing(http.client.HTTPConnection(address)) as connection:
            connection.request("GET", "/metrics")
            text = connection.getresponse().read().decode()
        return list(map(float, re.findall(r"^viaduct_wan_sent_bytes_total\S* (\S+)", text, re.M)))

    now = counts()
    while True:
        time.sleep(QUIET_S)
        before, now = now, counts()
        if len(now) == len(before) and all(b - a < IDLE_BYTES for a, b in zip(before, now)):
            return now


def sent_bytes(topology: str, count: int, *arguments: object, **keys: object) -> list[float]:
    """Makes a run with so many training sites. Returns what each has sent between two pauses."""
    door_port, metrics_port = harness.free_ports(2)
    door = {"door": f"127.0.0.1:{door_port}"}
    sites: list[Json] = [{"name": f"s{at}", "ranks": 1, "threads": 1, "gpus": 0,
                          "via": "local" if topology == "mesh" else "join"} for at in range(count)]
    if topology == "gateway":
        sites[0].update(via="local", **door)
    elif topology == "hub":
        sites.insert(0, {"name": "hub", "ranks": 0, **door})
    metrics = f"127.0.0.1:{metrics_port}"
    keys["coordinator"] = {"metrics": metrics,
                           **({} if topology == "mesh" else {"door": sites[0]["name"]})}
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        folder, processes = Path(name), list[subprocess.Popen[bytes]]()
        log = stack.enter_context((folder / "log").open("a"))

        def start(*words: str | Path) -> None:
            processes.append(stack.enter_context(subprocess.Popen(
                [VIADUCT, *words], cwd=folder, stdout=log, stderr=log)))
            stack.callback(processes[-1].terminate)

        (folder / "job.yaml").write_text(json.dumps({
            "viaduct": "v1", "name": "bytes", "parallel": "torchrun", "export": None,
            "worker": {"program": str(HERE / "many_sites_script.py"),
                       "args": [name, *map(str, arguments)]}, "sites": sites, **keys}))
        start("run", "job.yaml", "--dir", "run")
        for site in (each["name"] for each in sites if each.get("via") == "join"):
            token = folder / f"run/state/tokens/{site}.token"
            harness.wait_for(token.exists, PATIENCE_S, running=processes)
            start("join", "--token", token, "--dir", site)
        counts = []
        for pause in (folder / "pause-1", folder / "pause-2"):
            harness.wait_for(pause.exists, PATIENCE_S, running=processes,
                             story=(folder / "log").read_text)
            counts.append(settled_counts(metrics))
            pause.with_suffix(".ended").touch()
        if any([process.wait() for process in processes]):
            sys.exit((folder / "log").read_text())
        return [after - before for before, after in zip(*counts, strict=True)]


def sums(topology: str, count: int, codec: str) -> Json:
    """The minimum counts tensors: a hub must send one to each site, and a gateway to each other."""
    least = {"mesh": 2 * (count - 1) / count, "gateway": count - 1, "hub": count}[topology]
    busiest = max(sent_bytes(topology, count, "sums", STEPS,
                             sync={"between": {"codec": codec}})) / STEPS
    return {"topology": topology, "sites": count, "codec": codec,
            "mb_per_step": round(busiest / 1e6, 2),
            "by_minimum": round(busiest / (least * ELEMENTS * BITS[codec] / 8), 3)}


def frozen() -> Json:
    """Three saves of 100 MB, in which ten frozen tensors of 9 MB lie between the trained ones."""
    without, with_saves = (sum(sent_bytes("gateway", 2, part, 7, checkpoint={"folder": "out"}))
                           for part in ("sums", "frozen"))
    return {"mb_for_three_saves": round((with_saves - without) / 1e6, 1)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=("sums", "frozen"))
    parser.add_argument("--topologies", nargs="+", choices=TOPOLOGIES, default=TOPOLOGIES)
    parser.add_argument("--sites", nargs="+", type=int, default=[2, 4, 8])
    parser.add_argument("--codecs", nargs="+", choices=BITS, default=list(BITS))
    given = parser.parse_args()
    if given.part == "frozen":
        print(json.dumps(frozen()))
        return
    for topology, count, codec in itertools.product(given.topologies, given.sites, given.codecs):
        count -= topology == "hub" and count == 8       # the hub is one of a run's eight sites
        print(json.dumps(sums(topology, count, codec)), flush=True)


if __name__ == "__main__":
    with forked_ranks():
        main()
