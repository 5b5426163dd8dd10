"""Ranks for the tests of sites and sums: forked once, they then run one function after another."""
import multiprocessing
import multiprocessing.connection
import os
import traceback
from datetime import timedelta

import torch
import torch._dynamo  # DDP, FSDP2 and optimizers load it: once here, and not in each rank
import torch.distributed as dist

WAIT_S = 240


def _serve(pipe, store, rank, size):
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=size,
                            timeout=timedelta(seconds=WAIT_S))
    while True:
        function, arguments = pipe.recv()
        try:
            torch.manual_seed(0)
            pipe.send((None, function(*arguments)))
        except BaseException:
            pipe.send((traceback.format_exc(), None))


class Ranks:
    def __init__(self, size, folder):
        self.size, self.folder, self.starts = size, folder, 0
        self.pipes, self.processes = [], []

    def _start(self):
        self.starts += 1
        fork = multiprocessing.get_context("fork")
        for rank in range(self.size):
            here, there = fork.Pipe()
            self.pipes.append(here)
            self.processes.append(fork.Process(
                target=_serve, args=(there, self.folder / f"store-{self.starts}", rank, self.size),
                daemon=True))
            self.processes[-1].start()
            there.close()

    def __call__(self, function, *arguments):
        """Each rank's result. After a failure, the next call gets new ranks."""
        if not self.processes:
            self._start()
        for pipe in self.pipes:
            pipe.send((function, arguments))
        found = {}
        try:
            while len(found) < self.size:
                ready = multiprocessing.connection.wait(self.pipes, WAIT_S)
                assert ready, f"only the ranks {sorted(found)} answered"
                for pipe in ready:
                    rank = self.pipes.index(pipe)
                    problem, found[rank] = pipe.recv()
                    assert problem is None, f"rank {rank}: {problem}"
        except BaseException:
            self.close()
            raise
        return [found[rank] for rank in range(self.size)]

    def close(self):
        for process in self.processes:
            process.kill()
            process.join()
        self.pipes, self.processes = [], []
