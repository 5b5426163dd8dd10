"""Milliseconds for the mean of a 10M-parameter GPT's gradients on two CPU ranks: Viaduct and DDP.

    OMP_NUM_THREADS=1 PYTHONPATH=python torchrun --standalone --nproc-per-node 2 bench/site_sums.py

The backward pass only hands out ready gradients, so that it does not hide the reduction. Its own
time is taken off. CPU is that of rank 0's threads together. Medians of interleaved runs.
"""
from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from typing import Any
from unittest import mock

import torch

from viaduct.loop.mesh import transports
from viaduct.loop.mesh.site import Site
from viaduct.loop.mesh.sums import Sums

WIDTH, LAYERS, REPEATS = 384, 6, 30


class Ready(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, *parameters: torch.Tensor) -> torch.Tensor:
        context.parameters = parameters
        return torch.zeros(())

    @staticmethod
    def backward(context: Any, _: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return tuple(torch.ones_like(p) for p in context.parameters)


class Gpt(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.ModuleList(
            torch.nn.TransformerEncoderLayer(WIDTH, 6, 4 * WIDTH) for _ in range(LAYERS))

    def forward(self) -> torch.Tensor:
        return Ready.apply(*self.parameters())


def main() -> None:
    model = Gpt()
    site, parameters = Site(model), dict(model.named_parameters())
    near, far = Sums(site, parameters), Sums(site, parameters)
    with mock.patch.object(transports, "_host", lambda: str(site.rank)):
        far.equalize()
    box = {i: torch.zeros(near.chunks[i][1]) for i in near.own}

    def gradients() -> dict[str, torch.Tensor]:
        return {name: p.grad for name, p in parameters.items() if p.grad is not None}

    def link() -> None:
        near.collect(gradients(), 1, box.__getitem__, parameters)
        near.deliver(box.__getitem__, parameters, 0.5, gradients())

    ways: dict[str, tuple[torch.nn.Module, Callable[[], Any]]] = {
        "backward": (model, lambda: None),
        "average, one host": (model, lambda: near.average(gradients(), 1, parameters)),
        "average, through gloo": (model, lambda: far.average(gradients(), 1, parameters)),
        "collect and deliver": (model, link),
        "gather": (model, lambda: site.gather(bytes(300)))}
    if site.size > 1:
        ways["DDP"] = torch.nn.parallel.DistributedDataParallel(Gpt()), lambda: None
    times: dict[str, list[tuple[float, float]]] = {name: [] for name in ways}
    for _ in range(REPEATS):
        for name, (module, reduce) in ways.items():
            module.zero_grad()
            site.barrier()
            wall, cpu = time.perf_counter(), time.process_time()
            module().backward()
            reduce()
            times[name].append((time.perf_counter() - wall, time.process_time() - cpu))
    medians = {name: [1e3 * statistics.median(each) for each in zip(*found)]
               for name, found in times.items()}
    base = medians.pop("backward")
    for name, (wall, cpu) in medians.items() if site.rank == 0 else ():
        print(f"{name:24} {wall - base[0]:6.1f} ms, CPU {cpu - base[1]:6.1f} ms")


if __name__ == "__main__":
    main()
