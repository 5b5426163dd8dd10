"""The program of hidden_link.py: plain DDP. It obeys $BENCH_SOCKET, and answers in JSON."""
from __future__ import annotations

import itertools
import json
import os
import socket
import sys
import time

import torch
import torch.distributed as dist
from quality_runs import Job
from quality_script import plain_steps, text_task


class Rank:
    def __init__(self, job: Job) -> None:
        self._task = text_task(job)
        self._replica = torch.nn.parallel.DistributedDataParallel(self._task.model)
        self._steps = plain_steps(job, self._task, self._replica, dist.get_rank())
        self._parameters = sum(each.numel() for each in self._replica.parameters())

    def parameters(self) -> int:
        return self._parameters

    def steps(self, count: int) -> list[float]:
        times = [time.perf_counter()]
        times.extend(time.perf_counter() for _ in itertools.islice(self._steps, count))
        return [end - begin for begin, end in zip(times, times[1:])]

    @torch.no_grad()
    def loss(self) -> float:
        return float(self._task.model.eval()(self._task.held_back))


def main() -> None:
    dist.init_process_group("gloo")
    rank = Rank(Job(*json.loads(sys.argv[1])))
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as orders:
        orders.connect(os.environ["BENCH_SOCKET"])
        while order := orders.recv(1 << 16):
            name, *arguments = json.loads(order)
            orders.send(json.dumps(getattr(rank, name)(*arguments)).encode())
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
