"""The codec `top-k`: the largest elements of each group of a chunk, with 2 bits each. No I/O.

A code has two fp32 sizes for each group, small and large, and then k entries of 16 bits for each
group, padded to whole 32-bit words. An entry has the element's place in its group, its sign, and
which size it has. Places rise, and entries of 0 fill a group that has fewer than k nonzero values.
"""
from __future__ import annotations

import math
from typing import NamedTuple

import torch
from torch.nn import functional

GROUP_ELEMENTS = 1 << 12
LARGE, NEGATIVE, PRESENT = GROUP_ELEMENTS, GROUP_ELEMENTS << 1, GROUP_ELEMENTS << 2


class Shape(NamedTuple):
    """Follows from the chunk and the spec, so a code cannot choose how much is allocated."""

    elements: int
    groups: int
    width: int
    k: int

    @property
    def words(self) -> int:
        """Of a code, 32 bits each."""
        return 2 * self.groups + (self.groups * self.k + 1) // 2


def shape_of(elements: int, density: float) -> Shape:
    """Groups are equally wide, so that the last one is not nearly empty."""
    groups = -(-elements // GROUP_ELEMENTS)
    width = -(-elements // groups)
    return Shape(elements, groups, width, math.ceil(density * width))


def _parts(code: torch.Tensor, shape: Shape) -> tuple[torch.Tensor, torch.Tensor]:
    sizes, entries = code[:2 * shape.groups], code[2 * shape.groups:].view(torch.int16)
    return sizes.view(-1, 2), entries[:shape.groups * shape.k].view(-1, shape.k)


def _mean(sizes: torch.Tensor, among: torch.Tensor) -> torch.Tensor:
    return sizes.where(among, 0).sum(1) / among.sum(1).clamp(min=1)


def encode(values: torch.Tensor, shape: Shape, code: torch.Tensor) -> None:
    """Into `code`, a fp32 tensor. A group with a value that is not finite decodes to such values.
    """
    rows = functional.pad(values, (0, shape.groups * shape.width - shape.elements))
    rows = rows.view(shape.groups, shape.width)
    # Sizes have the order of their bits. The place decides ties, which PyTorch leaves open.
    ranks = rows.abs().view(torch.int32).long().mul_(GROUP_ELEMENTS)
    places = ranks.sub_(torch.arange(shape.width, device="cpu")).topk(shape.k, sorted=False).indices
    # Zeros go behind the others, and become empty entries.
    places = places.where(rows.gather(1, places) != 0, GROUP_ELEMENTS).sort().values
    present = places < GROUP_ELEMENTS
    chosen = rows.gather(1, places.where(present, 0))
    magnitudes = chosen.abs().double()
    large = present & (magnitudes > _mean(magnitudes, present).unsqueeze(1))
    code[-1] = 0
    sizes, entries = _parts(code, shape)
    sizes[:, 0], sizes[:, 1] = _mean(magnitudes, present & ~large), _mean(magnitudes, large)
    entries.copy_((places + LARGE * large + NEGATIVE * (chosen < 0) + PRESENT) * present)


def add_decoded(code: torch.Tensor, shape: Shape, factor: float, total: torch.Tensor) -> None:
    """Raises ValueError, and leaves `total` alone, for a code that encode() cannot have made."""
    if code.numel() != shape.words:
        raise ValueError(f"it has {4 * code.numel()} bytes instead of {4 * shape.words}")
    sizes, packed = _parts(code, shape)
    entries = packed.long()
    present = entries >= PRESENT
    if (entries.ne(0) & ~present).any() or (sizes < 0).any():
        raise ValueError("it has an unknown entry, or a negative size")
    places, group = entries % GROUP_ELEMENTS, torch.arange(shape.groups, device="cpu").unsqueeze(1)
    at = (group * shape.width + places)[present]
    if (places >= shape.width).any() or (at >= shape.elements).any() or (at[1:] <= at[:-1]).any():
        raise ValueError("its places are out of order, or outside of their group")
    values = sizes.gather(1, entries // LARGE % 2)
    total[at] += values.where(entries & NEGATIVE == 0, -values)[present] * factor
