"""Measures a site with `via: ssh` against the same machine with `viaduct join`. Needs root.

start: the time from `viaduct run` to the first step, on a machine that is prepared.
sum:   the rate of a large sum, and the time of a small one, over an emulated link.
The ways take turns. It prints a JSON line for each part.
"""
from __future__ import annotations

import argparse
import importlib
import json
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from typing import Any

HERE = Path(__file__).resolve().parent
sys.path[:1] = [str(HERE.parent / "tests"), str(HERE.parent / "tests/e2e")]
rig, wan = map(importlib.import_module, ("machines.rig", "wan"))
LAB, MACHINE, PORT = "10.78.1.1", "10.78.1.2", 7443
MTU = 9000      # the emulation is Python, and shares the cores with both sites
SUM_BYTES = 200_000_000


def lay_link(lab: Any, machine: Any, mbits: float, rtt_ms: float) -> None:
    ends = {f"viaduct-bench-{host.pid}": host for host in (lab.host, machine.host)}
    for name, host in ends.items():
        subprocess.run(["ip", "netns", "attach", name, str(host.pid)], check=True)
        lab.callback(subprocess.run, ["ip", "netns", "del", name])
    link = subprocess.Popen([sys.executable, str(wan.__file__), "emulate", *ends, str(mbits),
                             str(rtt_ms), "0"], stdout=subprocess.PIPE)
    lab.callback(link.kill)
    assert link.stdout and link.stdout.readline() == b"up\n"
    for host, own, other in (lab.host, LAB, MACHINE), (machine.host, MACHINE, LAB):
        host.administer(f"ip address add {own} peer {other} dev wan0",
                        f"ip link set wan0 mtu {MTU} txqueuelen 4000 up")


def once(lab: Any, machine: Any, way: str, sum_bytes: int) -> dict[str, float]:
    """way: ssh, join, or join with as many servers as ssh gets."""
    home: dict[str, Any] = {"name": "lab", "ranks": 1}
    spec = {"viaduct": "v1", "name": "bench", "parallel": "torchrun", "export": None,
            "worker": {"program": "train.py", "args": [sum_bytes]},
            "sites": [home, {"name": "cloud", "via": "ssh", "host": "gpu", "ranks": 1}]}
    if way != "ssh":
        home.update(door=f"{LAB}:{PORT}", **{"ps_shards": 4} if way == "join_4_servers" else {})
        spec.update(coordinator={"door": "lab"}, sites=[home, {"name": "cloud", "via": "join"}])
    lab.write({"job.yaml": spec})
    shutil.rmtree(lab.run_dir, ignore_errors=True)
    began = time.time()
    run = lab.start("run", "job.yaml", "--dir", "run")
    if way != "ssh":
        token = lab.run_dir / "state/tokens/cloud.token"
        lab.wait_for(token.exists)
        ready = json.loads(next(machine.home.glob("viaduct-runs/*/ready")).read_text())
        rig.give(Path(shutil.copy(token, machine.home)), machine.host.user)
        machine.host.run(f"{ready['folder']}/viaduct/bin/viaduct", "join", "--token", token.name,
                         "--dir", f"join-{began}",
                         env={"PATH": f"{Path(ready['python']).parent}:/usr/bin:/bin"})
    found = None if run.wait() else re.search("FIGURES (.*)", run.log.read_text())
    assert found, lab.story()
    figures = json.loads(found[1])
    return {"first_step_s": figures.pop("first_step_unix_s") - began, **figures}


def measure(part: str, turns: int, lab: Any, machine: Any) -> dict[str, Any]:
    ways = ["ssh", "join", *["join_4_servers"] * (part == "sum")]
    rows = [{way: once(lab, machine, way, SUM_BYTES * (part == "sum")) for way in ways}
            for _ in range(turns)]
    figures: dict[str, Any] = {way: {key: round(median(row[way][key] for row in rows), 2)
                                     for key in rows[0][way]} for way in ways}
    figures["more_s"] = round(median(row["ssh"]["first_step_s"] - row["join"]["first_step_s"]
                                     for row in rows), 2)
    if part == "sum":
        figures["of_faster_join"] = round(median(
            row["ssh"]["mbit_s"] / max(row[way]["mbit_s"] for way in ways[1:]) for row in rows), 2)
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", default=["start", "sum"])
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--mbits", type=float, default=500)
    parser.add_argument("--rtt-ms", type=float, default=100)
    given = parser.parse_args()
    with rig.Lab() as lab:
        # The packages of this Python, with PyTorch, are the user's.
        lab.host.variables["PATH"] = f"{Path(sys.executable).parent}:{lab.host.variables['PATH']}"
        machine = lab.cloud.machine()
        settings = f"Host gpu\n User ubuntu\n HostKeyAlias {machine.address}\n HostName"
        lab.write({"train.py": (HERE / "ssh_sites_script.py").read_text(),
                   "../.ssh/config": f"{settings} {machine.address}\n"})
        print(json.dumps({"bench": "ssh_sites", "empty_machine": once(lab, machine, "ssh", 0)}),
              flush=True)
        lab.write({"../.ssh/config": f"{settings} {MACHINE}\n"})
        lay_link(lab, machine, given.mbits, given.rtt_ms)
        for part in given.parts:
            print(json.dumps({"bench": f"ssh_sites_{part}", "mbit_s": given.mbits,
                              "rtt_ms": given.rtt_ms, **measure(part, given.turns, lab, machine)}),
                  flush=True)


if __name__ == "__main__":
    main()
