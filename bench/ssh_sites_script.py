"""The program of ssh_sites.py: notes its first step, and times sums."""
from __future__ import annotations

import json
import statistics
import sys
import time

import torch
import torch.distributed as dist


def seconds_of(values: torch.Tensor, calls: int) -> float:
    times = []
    for _ in range(calls):
        began = time.perf_counter()
        dist.all_reduce(values)
        times.append(time.perf_counter() - began)
    return statistics.median(times[calls // 3:])        # TCP starts slowly


def main() -> None:
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    model(torch.ones(4)).sum().backward()
    torch.optim.SGD(model.parameters(), lr=0.1).step()
    figures = {"first_step_unix_s": time.time()}
    if size_bytes := int(sys.argv[1]):
        figures["small_sum_ms"] = 1e3 * seconds_of(torch.zeros(1), 30)
        figures["mbit_s"] = 8e-6 * size_bytes / seconds_of(torch.zeros(size_bytes // 4), 6)
    print("FIGURES", json.dumps(figures))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
