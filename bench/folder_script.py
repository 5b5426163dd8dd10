"""The program of folder.py: plain DDP with a sleep as its computation, and saves on request."""
from __future__ import annotations

import os
import time
from pathlib import Path

import one_world_script
import torch
import torch.distributed as dist

STEP_S = 0.05


class Rank:
    def __init__(self) -> None:
        torch.manual_seed(1)
        self.model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 16))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 1e-3)
        self.state = torch.empty(0)

    def steps(self, count: int) -> list[float]:
        seconds = []
        for _ in range(count):
            began = time.perf_counter()
            time.sleep(STEP_S)
            self.model(torch.ones(16)).square().sum().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            seconds.append(time.perf_counter() - began)
        return seconds

    def calls(self, count: int, size_bytes: int) -> list[float]:
        """Makes sums of that size, or barriers."""
        seconds, values = [], torch.zeros(size_bytes // 4)
        for _ in range(count):
            began = time.perf_counter()
            dist.all_reduce(values) if size_bytes else dist.barrier()
            seconds.append(time.perf_counter() - began)
        return seconds

    def draw(self, size_bytes: int) -> None:
        if dist.get_rank() == 0:
            self.state = torch.empty(size_bytes // 8, dtype=torch.int64).random_()

    def save(self, name: str) -> list[float]:
        """Returns the seconds of the writing, and those of the barrier after it."""
        began = time.perf_counter()
        if dist.get_rank() == 0:
            os.makedirs("out", exist_ok=True)
            torch.save(self.state, f"out/{name}")
        return [time.perf_counter() - began, *self.calls(1, 0)]

    def fill(self, count: int) -> None:
        for number in range(count if dist.get_rank() == 0 else 0):
            os.makedirs(f"out/{number // 1000}", exist_ok=True)
            Path(f"out/{number // 1000}/{number}.bin").write_text(str(number))
        dist.barrier()

    def folder(self) -> str:
        return os.path.abspath("out")

    def read_bytes(self) -> list[int]:
        """Returns the rank, and what its parent has read so far."""
        return [dist.get_rank(), int(Path(f"/proc/{os.getppid()}/io").read_text().split()[1])]


if __name__ == "__main__":
    one_world_script.main(Rank)
