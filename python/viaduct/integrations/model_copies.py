"""For a framework that joins the run some lines after it has prepared the model.

Under DDP, a copy that the script makes in between has the first rank's weights.
"""
from __future__ import annotations

import contextlib
import gc
import weakref
from collections.abc import Iterable, Iterator

import torch


def _modules() -> dict[int, torch.nn.Module]:
    return {id(each): each for each in gc.get_objects() if issubclass(type(each), torch.nn.Module)}


def _tensors(module: torch.nn.Module) -> list[torch.Tensor]:
    return [*module.parameters(), *module.buffers()]


def _is_copy(copy: torch.Tensor, original: torch.Tensor) -> bool:
    return (all(type(each) in (torch.Tensor, torch.nn.Parameter) and not each.is_meta
                and each.layout == torch.strided and not each.is_inference()
                for each in (copy, original))
            and copy.shape == original.shape and torch.equal(copy, original.to(copy)))


class ModelCopies:
    """Make it when the first model is prepared."""

    def __init__(self) -> None:
        self._older = weakref.WeakValueDictionary(_modules())

    @contextlib.contextmanager
    def following(self, models: Iterable[torch.nn.Module]) -> Iterator[None]:
        """Around the join, which may replace the weights of these."""
        pairs = self._pairs({id(each): each for model in models for each in model.modules()})
        yield
        with torch.no_grad():
            for copy, original in pairs:
                if not _is_copy(copy, original):
                    copy.copy_(original)

    @torch.no_grad()
    def _pairs(self, joined: dict[int, torch.nn.Module]) -> list[tuple[torch.Tensor, torch.Tensor]]:
        kinds = set(map(type, joined.values()))
        new = {key: each for key, each in _modules().items()
               if type(each) in kinds and key not in self._older and key not in joined}
        inner = {id(part) for each in new.values() for part in each.modules() if part is not each}
        pairs: list[tuple[torch.Tensor, torch.Tensor]] = []
        for module in (each for key, each in new.items() if key not in inner):
            own = _tensors(module)
            for other in (_tensors(each) for each in joined.values() if type(each) is type(module)):
                # Two norm layers are equal without being copies.
                if (len(own) == len(other) and any(each.dim() > 1 for each in own)
                        and all(map(_is_copy, own, other))):
                    pairs += zip(own, other)
                    break
        return pairs
