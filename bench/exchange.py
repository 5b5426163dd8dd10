"""A synchronous exchange between two sites, against plain TCP in both directions at once.

Needs root. The second site joins over an emulated link. Viaduct and TCP take turns on connections
that stay open, and a time is that of the slower site. The ratio compares with the faster kind of
congestion control. Prints a line of JSON, with the CPU seconds per GB of one site's fp32 gradients.
"""
from __future__ import annotations

import argparse
import contextlib
import json
import socket
import subprocess
import sys
from pathlib import Path
from statistics import median
from typing import Any

HERE = Path(__file__).resolve().parent
sys.path += [str(HERE.parent / "tests/e2e"), str(HERE / "rivals")]
import compare  # noqa: E402
import harness  # noqa: E402
from stub_nodes import cpu_seconds  # noqa: E402

PORT, PATIENCE_S, WARM_TURNS = 7443, 60, 2


def start(folder: Path, sites: compare.Sites, given: argparse.Namespace) -> None:
    address = f"{sites.address[0]}:{PORT}"
    (folder / "job.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "exchange", "parallel": "script", "export": None,
        "worker": {"program": str(HERE / "exchange_script.py"),
                   "args": [str(folder / "orders"), given.megabytes, sites.address[0]]},
        "coordinator": {"listen": address, "address": address},
        "sync": {"between": {"wait": "forever", "codec": given.codec}},
        "sites": [{"name": "a", "gpus": 0, "ps_shards": given.servers[0]},
                  {"name": "b", "gpus": 0, "ps_shards": given.servers[1], "via": "join"}]}))
    token = folder / "a/state/tokens/b.token"
    commands = [["run", "job.yaml"], ["join", address, "--site", "b", "--token", str(token)]]
    for site, words in enumerate(commands):
        subprocess.Popen([*sites.inside(site), harness.PROGRAM, *words, "--dir",
                          folder / "ab"[site]], cwd=folder, stdout=sys.stderr)
        harness.wait_for(token.exists, PATIENCE_S)


def measure(folder: Path, ranks: list[socket.socket], given: argparse.Namespace) -> dict[str, Any]:
    def ask(order: str) -> list[Any]:
        for rank in ranks:
            rank.send(order.encode())
        return [json.loads(rank.recv(100)) for rank in ranks]

    pids = {f"rank {name}": [int(rank.recv(100))] for name, rank in zip("12", ranks)}
    pids |= {f"servers {name}": [pid for pid, _ in harness.processes(folder / name, "ps")]
             for name in "ab"}
    seconds: dict[str, list[float]] = {name: [] for name in ["viaduct", *given.tcp]}
    used: dict[str, list[float]] = {name: [] for name in pids}
    for turn in range(WARM_TURNS + given.turns):
        ask("fill")
        before = {name: sum(map(cpu_seconds, each)) for name, each in pids.items()}
        seconds["viaduct"].append(max(ask("exchange")))
        for name, each in pids.items():
            used[name].append(sum(map(cpu_seconds, each)) - before[name])
        if not all(ask("check")):
            raise RuntimeError("a sum is wrong")
        for name in given.tcp if turn else ():
            seconds[name].append(max(ask(f"tcp {name}")))
    seconds = {name: each[-given.turns:] for name, each in seconds.items()}
    best = min((seconds[name] for name in given.tcp), key=median, default=[])
    ratios = [ours / theirs for ours, theirs in zip(seconds["viaduct"], best)]
    return {"ratio": round(median(ratios), 3) if ratios else None,
            "seconds": {name: [round(s, 3) for s in each] for name, each in seconds.items()},
            "cpu_s_per_gb": {name: round(1e3 * median(each[WARM_TURNS:]) / given.megabytes, 2)
                             for name, each in used.items()}}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=100)
    parser.add_argument("--mbits", type=float, default=200, help="0: no limit and no delay")
    parser.add_argument("--rtt-ms", type=float, default=50)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--codec", default="none")
    parser.add_argument("--servers", type=int, nargs=2, default=[1, 1], help="of each site")
    parser.add_argument("--tcp", nargs="*", default=["cubic", "bbr"], help="congestion controls")
    given = parser.parse_args()
    with contextlib.ExitStack() as stack:
        sites = stack.enter_context(compare.FarSites(given.mbits, given.rtt_ms / 2) if given.mbits
                                    else compare.Sites())
        socket.setdefaulttimeout(PATIENCE_S)
        door = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        folder = Path(stack.enter_context(harness.workspace()))
        door.bind(str(folder / "orders"))
        door.listen()
        start(folder, sites, given)
        ranks = [door.accept()[0] for _ in "ab"]
        print(json.dumps({"bench": "exchange", **vars(given), **measure(folder, ranks, given)}))


if __name__ == "__main__":
    main()
