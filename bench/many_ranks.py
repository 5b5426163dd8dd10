"""What a site of many ranks costs the coordinator, with ranks and nodes that are stubs.

usage: python3 bench/many_ranks.py [RANKS...]       (default: 128 1024)
A site has RANKS ranks, eight per node, and a second site has one. All run on this machine, which
needs about 5 MB per rank. Prints a line of JSON for each size, with these CPU times of the
coordinator: per second while the ranks wait and only send heartbeats; per round, with and without
that share; and per round in which each rank logs a value. Exits with 1 if a first step takes more
than 30 s, or if the whole time per round more than doubles from the first size to the last.
On few cores, set STUB_NICE=15, so that the ranks do not starve the coordinator.
"""
import json
import sys
import time
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/e2e"))
import harness
from stub_nodes import StubRun, cpu_seconds, site

NODE_RANKS, SERVER_NODES, TENSORS, ELEMENTS = 8, 8, 1024, 64
ROUNDS, IDLE_S, FIRST_STEP_S, TIMEOUT_S = 50, 5, 30, 1800


def phase(run: StubRun, coordinator: int, first: int) -> tuple[float, float]:
    """Seconds per round: on the clock, and of the coordinator's CPU time."""
    began, cpu_s = time.monotonic(), cpu_seconds(coordinator)
    run.release(first)
    run.reach(first + ROUNDS, TIMEOUT_S)
    return (time.monotonic() - began) / ROUNDS, (cpu_seconds(coordinator) - cpu_s) / ROUNDS


def measure(folder: Path, ranks: int) -> dict[str, Any]:
    nodes = -(-ranks // NODE_RANKS)
    sites = [site("large", nodes, ranks, ps_nodes=min(nodes, SERVER_NODES), ps_shards=SERVER_NODES),
             site("small", 1, 1)]
    harness.driver("stub_rank")
    began = time.monotonic()
    run = StubRun(folder, sites, (TENSORS, ELEMENTS, 2 * ROUNDS + 2),
                  held=[1, ROUNDS + 1, 2 * ROUNDS + 1], coordinator={"silence_seconds": 60})
    run.reach(1, TIMEOUT_S)
    first_step_s = time.monotonic() - began
    (coordinator, _), = harness.processes(run.dir, "coordinator")
    start_cpu_s, all_cpu_s = cpu_seconds(coordinator), run.cpu_seconds()
    time.sleep(IDLE_S)      # the last connections open
    idle = -cpu_seconds(coordinator)
    time.sleep(IDLE_S)
    idle = (idle + cpu_seconds(coordinator)) / IDLE_S
    round_s, round_cpu_s = phase(run, coordinator, 1)
    _, logging_cpu_s = phase(run, coordinator, ROUNDS + 1)
    run.release(2 * ROUNDS + 1)
    run.completes(TIMEOUT_S)
    return {"bench": "many_ranks", "ranks": ranks, "nodes": nodes,
            "first_step_s": round(first_step_s, 1), "all_start_cpu_s": round(all_cpu_s, 1),
            "start_cpu_s": round(start_cpu_s, 2), "idle_cpu_ms_per_s": round(1e3 * idle, 1),
            "round_ms": round(1e3 * round_s, 1), "round_cpu_ms": round(1e3 * round_cpu_s, 2),
            "round_beyond_idle_cpu_ms": round(1e3 * (round_cpu_s - idle * round_s), 2),
            "logging_round_cpu_ms": round(1e3 * logging_cpu_s, 2)}


def main(sizes: list[int]) -> int:
    lines = []
    for ranks in sizes:
        with harness.workspace() as folder:
            lines.append(measure(Path(folder), ranks))
        print(json.dumps(lines[-1]), flush=True)
    first, last = (line["round_cpu_ms"] for line in (lines[0], lines[-1]))
    return int(last > 2 * first or any(line["first_step_s"] > FIRST_STEP_S for line in lines))


if __name__ == "__main__":
    sys.exit(main([int(word) for word in sys.argv[1:]] or [128, 1024]))
