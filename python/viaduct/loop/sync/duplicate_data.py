"""Refuses sites that train on the same samples, as DistributedSampler or seed + RANK give them."""
from __future__ import annotations

import hashlib
import itertools
import math
from collections.abc import Iterator, Mapping
from typing import TypedDict

import torch

from ...common.tensors.hashes import bytes_of
from ...common.tensors.local_shards import local

TENSORS = 8     # of a gradient, which are enough to tell two batches apart
PIECE_ELEMENTS = 1 << 24    # a whole embedding in double precision may not fit into a GPU


class FirstBatch(TypedDict):
    input: str | None       # a hash
    norms: list[float]      # of some gradients


def tensors_in(value: object) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, (list, tuple, Mapping)):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from tensors_in(item)


class DuplicateCheck:
    """Equal inputs show it. If the script never calls the model itself, equal gradients do."""

    def __init__(self, model: torch.nn.Module | None) -> None:
        """None: there is only one site."""
        self._input: str | None = None
        self._hook = None if model is None else model.register_forward_pre_hook(
            self._on_forward, with_kwargs=True)

    @property
    def is_open(self) -> bool:
        """Whether the sites have yet to be compared."""
        return self._hook is not None

    def close(self) -> None:
        """Stops looking."""
        if self._hook:
            self._hook.remove()
        self._hook = None

    def _on_forward(self, _: torch.nn.Module, args: object, kwargs: object) -> None:
        if torch.is_grad_enabled():
            self.saw([args, kwargs])

    def saw(self, batch: object) -> None:
        """Only the first counts."""
        if self._input or not self.is_open:
            return
        data = [bytes_of(local(each)) for each in tensors_in(batch) if each.layout == torch.strided]
        if any(data):
            self._input = hashlib.sha256(b"".join(data)).hexdigest()

    def describe(self, gradients: Mapping[str, torch.Tensor]) -> FirstBatch:
        """Norms, not bits, because different hardware rounds differently."""
        dense = (local(gradients[name]) for name in sorted(gradients)
                 if not gradients[name].is_sparse)
        norms = (float(sum(piece.abs().double().square().sum()
                           for piece in gradient.flatten().split(PIECE_ELEMENTS)))
                 for gradient in dense)
        return {"input": self._input, "norms": list(itertools.islice(filter(None, norms), TENSORS))}


def check(described: Mapping[str, FirstBatch | None]) -> None:
    """described: by site, what its rank 0 said."""
    for (one, a), (other, b) in itertools.combinations(described.items(), 2):
        if not a or not b:
            continue
        alike = a["norms"] and len(a["norms"]) == len(b["norms"]) and all(
            math.isfinite(x) and math.isclose(x, y, rel_tol=1e-6)
            for x, y in zip(a["norms"], b["norms"]))
        if alike or (a["input"] and a["input"] == b["input"]):
            raise RuntimeError(
                f"sites {one} and {other} train on the same first batch. torch.distributed spans "
                "one site, so its rank gives each site the same samples. Use run.loader(...), or "
                "choose samples and seeds by run.rank and run.world_size. Or run the unchanged "
                "script with `parallel: torchrun`.")
