"""The program of features.py that obeys orders: it prepares a call or a step, and repeats that."""
from __future__ import annotations

import itertools
import os
import random
from collections.abc import Callable
from pathlib import Path

import one_world_script
import torch
import torch.distributed as dist
from torch import nn

BLOCK_TENSORS = 20


def small_layers(tensors: int) -> nn.Sequential:
    """Returns blocks of linear layers, whose widths are random."""
    torch.manual_seed(0)
    widths = [19, *random.Random(tensors).choices(range(9, 40), k=tensors // 2)]
    layers = [nn.Linear(*pair) for pair in zip(widths, widths[1:])]
    return nn.Sequential(*(nn.Sequential(*layers[at:at + BLOCK_TENSORS // 2])
                           for at in range(0, len(layers), BLOCK_TENSORS // 2)))


class Bare(nn.ParameterList):
    """Computes as little as a model with so many tensors can."""

    def __call__(self, samples: torch.Tensor) -> torch.Tensor:
        return torch.cat(list(self.parameters())).sum() * samples


class Rank:
    def __init__(self) -> None:
        self._rank, self._size = dist.get_rank(), dist.get_world_size()
        self._work: Callable[[], object] = int

    def repeat(self, count: int) -> None:
        for _ in range(count):
            self._work()

    def call(self, name: str, size_bytes: int) -> None:
        """The roots take turns, so that no rank can run far ahead."""
        rank, size = self._rank, self._size
        dtype = torch.bfloat16 if name.endswith("bf16") else torch.float32
        part = torch.zeros(size_bytes // dtype.itemsize // size, dtype=dtype)
        whole, other = part.repeat(size), part.repeat(size)
        parts, body = [part.clone() for _ in range(size)], bytes(part.nbytes)
        far, roots = (rank + size // 2) % size, itertools.cycle([0, size - 1])
        rooted: dict[str, Callable[[int], object]] = {
            "all_reduce": lambda _: dist.all_reduce(whole),
            "reduce": lambda root: dist.reduce(whole, root),
            "broadcast": lambda root: dist.broadcast(whole, root),
            "all_gather": lambda _: dist.all_gather(parts, part),
            "all_gather_into_tensor": lambda _: dist.all_gather_into_tensor(whole, part),
            "reduce_scatter_tensor": lambda _: dist.reduce_scatter_tensor(part, whole),
            "gather": lambda root: dist.gather(part, parts if rank == root else None, root),
            "scatter": lambda root: dist.scatter(part, parts if rank == root else None, root),
            "all_to_all_single": lambda _: dist.all_to_all_single(other, whole),
            "send and recv": lambda root: (dist.send if bool(root) == (rank > far) else dist.recv)(
                whole, far),
            "all_gather_object": lambda _: dist.all_gather_object([body] * size, body),
            "barrier": lambda _: dist.barrier()}
        call = rooted[name.removesuffix(" bf16")]
        self._work = lambda: call(next(roots))

    def _train(self, model: nn.Module, after_backward: Callable[[], object] = int) -> None:
        optimizer = torch.optim.SGD(model.parameters(), 1e-3)
        samples = torch.randn(4, 19, generator=torch.Generator().manual_seed(self._rank))

        def step() -> None:
            model(samples).square().mean().backward()
            after_backward()
            optimizer.step()
            optimizer.zero_grad()
        self._work = step

    def ddp(self, tensors: int) -> None:
        self._train(nn.parallel.DistributedDataParallel(small_layers(tensors)))

    def ddp_without_layers(self, tensors: int) -> None:
        sizes = random.Random(tensors).choices(range(9, 400), k=tensors)
        self._train(nn.parallel.DistributedDataParallel(Bare(torch.zeros(each) for each in sizes)))

    def fsdp(self, tensors: int) -> None:
        """Each site has one replica."""
        from torch.distributed.fsdp import fully_shard
        mesh = dist.device_mesh.init_device_mesh("cpu", (2, self._size // 2),
                                                 mesh_dim_names=("replica", "shard"))
        model = small_layers(tensors)
        for module in *model, model:
            fully_shard(module, mesh=mesh)
        self._train(model)

    def by_hand(self, tensors: int) -> None:
        def add_up() -> None:
            works = [dist.all_reduce(each.grad, async_op=True) for each in model.parameters()
                     if each.grad is not None]
            for work in filter(None, works):
                work.wait()
        self._train(model := small_layers(tensors), add_up)

    def draw(self, files: int, file_bytes: int) -> None:
        """Prepares new contents for the next save."""
        self._state = [torch.empty(file_bytes // 8, dtype=torch.int64).random_()
                       for _ in range(files if self._rank == 0 else 0)]

    def save(self, name: str) -> None:
        for number, tensor in enumerate(self._state):
            os.makedirs(Path("out", name), exist_ok=True)
            torch.save(tensor, Path("out", name, f"{number}.pt"))
        dist.barrier()
        self._work()

    def count(self, name: str) -> tuple[str, int]:
        return os.path.abspath("out"), len(os.listdir(Path("out", name)))


if __name__ == "__main__":
    one_world_script.main(Rank)
