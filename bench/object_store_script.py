"""The script of object_store.py: steps of equal work, and a large state.

usage: object_store_script.py MEGABYTES STEPS OUT state|frozen

Frozen parameters are in no seal, so they need a third of the memory of a state.
"""
import json
import os
import sys
import time
from pathlib import Path

import torch

import viaduct


def main(megabytes: int, steps: int, out: Path, kind: str) -> None:
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 1)
    ballast, work = torch.rand(250_000).repeat(megabytes), torch.rand(1024, 1024)
    if kind == "frozen":
        model.ballast = torch.nn.ParameterList(ballast.split(2_500_000)).requires_grad_(False)
    run = viaduct.join(model, state={"ballast": ballast} if kind == "state" else {})
    batches = iter(run.loader(torch.rand(steps, 8), batch_size=1))
    ends_s = []
    for _ in run.steps(steps):
        model(next(batches)).sum().backward()
        for _ in range(4):
            work.matmul(work)
        run.average()
        model.zero_grad()
        ends_s.append((time.monotonic(), time.thread_time()))
        if len(ends_s) == 1:
            status = Path("/proc/self/status").read_text()
            out.with_name("rank.json").write_text(json.dumps([os.getpid(), status]))
    out.write_text(json.dumps(ends_s))
    run.leave()


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3]), sys.argv[4])
