"""The time from a file's arrival at a site to the end of an `open` on each of its nodes.

It runs on the test cluster with the model of NFS, needs root, and prints one JSON line.
"""
from __future__ import annotations

import json
import sys
from pathlib import Path
from statistics import median

TESTS = Path(__file__).resolve().parents[1] / "tests"
sys.path[:0] = [str(TESTS), str(TESTS / "e2e")]

from cluster.job import Job  # noqa: E402
from cluster.rig import Cluster  # noqa: E402

SAVES = 20
# The rename that gives the file its name sets its ctime, and all hosts have one clock.
PROGRAM = f"""
import os, time, ranks
for save in range({SAVES}):
    if ranks.rank == 2:
        os.makedirs(f"out/{{save}}")
        with open(f"out/{{save}}/model.pt", "wb") as file:
            file.write(os.urandom(20_000_000))
    ranks.barrier()
    with open(f"out/{{save}}/model.pt", "rb") as file:
        print("OPEN", ranks.rank, time.time() - os.fstat(file.fileno()).st_ctime)
    ranks.step()
"""


def main() -> None:
    with Cluster() as cluster:
        printed = Job(cluster, PROGRAM, node_ranks=1).start().finish()
    result = {}
    for node in 0, 1:
        times_s = [float(line.split()[2]) for line in printed.splitlines()
                   if line.startswith(f"OPEN {node} ")]
        result[f"n{node}"] = {"opens": len(times_s), "median_s": round(median(times_s), 3),
                              "max_s": round(max(times_s), 3)}
    print(json.dumps(result))


if __name__ == "__main__":
    main()
