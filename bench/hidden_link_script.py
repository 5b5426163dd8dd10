"""The program of hidden_link.py: plain DDP. It obeys $BENCH_SOCKET, and answers in JSON.

With a file as its second argument, it is the port to an own loop, and writes its loss there.
"""
from __future__ import annotations

import itertools
import json
import os
import socket
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from quality_runs import Job
from quality_script import Task, plain_steps, text_task, update

import viaduct


@torch.no_grad()
def held_back_loss(task: Task) -> float:
    return float(task.model.eval()(task.held_back))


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

    def loss(self) -> float:
        return held_back_loss(self._task)


def train_port(job: Job, result: Path) -> None:
    """Tells Viaduct no length, like the plain program, so `outer: auto` chooses the same step."""
    task = text_task(job)
    run = viaduct.join(task.model, state={"optimizers": task.optimizers})
    batches = task.training.split(job.batch)
    for step in run.steps():
        task.model(batches[step][run.rank::job.sites]).backward()
        run.average()
        update(job, task, step)
        if step + 1 == job.steps:
            break
    run.leave()
    if run.rank == 0:
        result.write_text(str(held_back_loss(task)))


def obey(job: Job) -> None:
    dist.init_process_group("gloo")
    rank = Rank(job)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as orders:
        orders.connect(os.environ["BENCH_SOCKET"])
        while order := orders.recv(1 << 16):
            name, *arguments = json.loads(order)
            orders.send(json.dumps(getattr(rank, name)(*arguments)).encode())
    dist.destroy_process_group()


def main() -> None:
    job = Job(*json.loads(sys.argv[1]))
    if len(sys.argv) > 2:
        train_port(job, Path(sys.argv[2]))
    else:
        obey(job)


if __name__ == "__main__":
    main()
