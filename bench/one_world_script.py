"""The program of one_world.py: plain DDP. It does what $BENCH_SOCKET asks, and answers in JSON."""
from __future__ import annotations

import hashlib
import json
import os
import socket
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

sys.path.insert(0, str(Path(__file__).resolve().with_name("rivals")))
import work

BATCH = 2       # of each rank


class Rank:
    def __init__(self) -> None:
        torch.manual_seed(1)
        self.model, data = work.GPT(384, 6), work.Text()
        self.optimizer = work.optimizer(self.model.parameters())
        self.replica = torch.nn.parallel.DistributedDataParallel(self.model)
        self.batches = iter(torch.utils.data.DataLoader(
            data, BATCH, sampler=torch.utils.data.DistributedSampler(data)))

    def steps(self, count: int) -> list[float]:
        seconds = []
        for _ in range(count):
            began = time.perf_counter()
            work.loss_of(self.replica, *next(self.batches)).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            seconds.append(time.perf_counter() - began)
        return seconds

    def small_sums(self, count: int) -> list[float]:
        seconds = []
        for _ in range(count):
            value, began = torch.ones(1), time.perf_counter()
            dist.all_reduce(value)
            seconds.append(time.perf_counter() - began)
            assert value == dist.get_world_size()
        return seconds

    def small_sums_beside(self, elements: int) -> list[float]:
        """Those that begin while a large sum of the same group is under way on any rank."""
        large, seconds = dist.all_reduce(torch.ones(elements), async_op=True), []
        busy = torch.ones(1)
        while busy:
            busy, began = torch.tensor([float(not large.is_completed())]), time.perf_counter()
            dist.all_reduce(busy)
            seconds.append(time.perf_counter() - began)
        large.wait()
        return seconds[:-1]

    def cpu_s(self) -> float:
        return time.process_time()

    def weights(self) -> str:
        flat = torch.nn.utils.parameters_to_vector(self.model.parameters())
        return hashlib.sha256(flat.detach().numpy().tobytes()).hexdigest()


def main(kind: type = Rank) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    rank = kind()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as judge:
        judge.connect(os.environ["BENCH_SOCKET"])
        while order := judge.recv(4096):
            name, *arguments = json.loads(order)
            judge.send(json.dumps(getattr(rank, name)(*arguments)).encode())
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
