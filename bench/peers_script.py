"""The unchanged program of peers.py: plain DDP, which resumes from the folder that it is given."""
from __future__ import annotations

import os
import sys
from pathlib import Path

import one_world_script
import torch
import torch.distributed as dist
import work


class Rank(one_world_script.Rank):
    def __init__(self) -> None:
        self.model, self.data = work.setup()
        self.optimizer = work.optimizer(self.model.parameters())
        self.file, self.step = Path(sys.argv[1], "last.pt"), 0
        if self.file.exists():
            saved = torch.load(self.file)
            self.model.load_state_dict(saved["model"])
            self.optimizer.load_state_dict(saved["optimizer"])
            self.step = saved["step"]
        self.replica = torch.nn.parallel.DistributedDataParallel(self.model)

    def reach(self, step: int) -> int:
        while self.step < step:
            self.optimizer.zero_grad()
            batch = work.share(self.data, self.step, dist.get_rank())
            work.loss_of(self.replica, *batch).backward()
            self.optimizer.step()
            self.step += 1
        return self.step

    def save(self) -> None:
        if dist.get_rank() == 0:
            self.file.parent.mkdir(exist_ok=True)
            torch.save({"model": self.model.state_dict(), "step": self.step,
                        "optimizer": self.optimizer.state_dict()}, self.file)
        dist.barrier()

    def place(self) -> tuple[int, int]:
        return dist.get_rank(), os.getpid()


if __name__ == "__main__":
    one_world_script.main(Rank)
