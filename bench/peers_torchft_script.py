"""The port of peers_script.py to torchft, with the choices of rivals/train_torchft.py."""
from __future__ import annotations

import os
from datetime import timedelta
from typing import Any

import one_world_script
import torch
import torchft
import work


class Rank(one_world_script.Rank):
    def __init__(self) -> None:
        self.model, self.data = work.setup()
        self.optimizer = work.optimizer(self.model.parameters())
        self.manager = torchft.Manager(
            pg=torchft.ProcessGroupGloo(timeout=timedelta(seconds=30)), min_replica_size=2,
            load_state_dict=self._load, state_dict=self._state, replica_id=f"site_{work.SITE}",
            timeout=timedelta(seconds=60), quorum_timeout=timedelta(seconds=300),
            use_async_quorum=os.environ["BENCH_ASYNC_QUORUM"] == "1", quorum_retries=100)
        self.managed = torchft.Optimizer(self.manager, self.optimizer)

    def _state(self) -> dict[str, Any]:
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def _load(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])

    def reach(self, step: int) -> int:
        parameters = list(self.model.parameters())
        while self.manager.current_step() < step:
            self.managed.zero_grad()
            batch = work.share(self.data, self.manager.current_step())
            work.loss_of(self.model, *batch).backward()
            gradients = [each.grad for each in parameters if each.grad is not None]
            flat = torch.nn.utils.parameters_to_vector(gradients)
            self.manager.allreduce(flat).wait()
            for gradient, part in zip(gradients, flat.split([g.numel() for g in gradients])):
                gradient.copy_(part.view_as(gradient))
            self.managed.step()
        return int(self.manager.current_step())

    def save(self) -> None:
        """A restarted site takes the state from the memory of the other one."""

    def place(self) -> tuple[int, int]:
        return work.SITE, os.getpid()


if __name__ == "__main__":
    one_world_script.main(Rank)
