"""Large tensors of a donor's seal for which a follower has another that serves as well.

A master weight begins as the common weight, which rounds to the same 16 bits. A rollback point that
the base has comes from there. A later one gets the moments of the base, which are older than it.
"""
from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from ...common.tensors import likeness
from ...common.tensors.companions import MOMENTS
from ...common.tensors.local_shards import box_of, local
from ..mesh.site import Site
from ..state.tensor_file import DTYPES, ELSEWHERE, Piece, TensorFile

POINTS = "run/rollback/points/"
SMALL_BYTES = 1 << 16       # these may equal a weight by chance, and simply cross
GLANCE_ELEMENTS, CHUNK_ELEMENTS = 256, 1 << 21


class StandIns(NamedTuple):
    """By the keys of the seal."""

    followed: dict[str, str]    # keys of what the follower has computed
    older: dict[str, str]       # keys of its base


def point_path(index: int) -> str:
    return f"{POINTS}{index}/copy/"


def moments(tree: Any) -> Iterator[tuple[str, str]]:
    """The key of each, and how that of its copy in a point ends.

    Only together with their step: a later one would spoil Adam's correction of the bias.
    """
    for optimizer in (each for some in tree["optimizers"].values() for each in some):
        for weight, slot in optimizer.get("slots", {}).items():
            if not (isinstance(slot, list) and slot[0] == "dict"):
                continue
            nodes = dict(zip(map(str, slot[1][::2]), slot[1][1::2]))
            usual = {name: node for name, node in nodes.items() if name in MOMENTS}
            if (("step" in usual or "exp_avg_sq" not in usual)
                    and all("master" in name for name in nodes.keys() - usual.keys())
                    and all(isinstance(each, list) and each[0] == "tensor"
                            for each in usual.values())):
                yield from ((node[1], f"{weight}/{name}") for name, node in usual.items())


def _is_copy(seal: TensorFile, piece: Piece, weight: torch.Tensor) -> bool:
    flat, count = local(weight).detach().reshape(-1), math.prod(piece.extent)
    ends = [0, *range(GLANCE_ELEMENTS, count, CHUNK_ELEMENTS), count]
    return all(likeness.agree(seal.elements(piece, first, end - first), flat[first:end]).all()
               for first, end in zip(ends, ends[1:]))


def _weight_of(seal: TensorFile, piece: Piece, weights: Mapping[str, torch.Tensor]) -> str:
    """The one that it rounds to, or nothing."""
    dtype = DTYPES[piece.dtype]
    if not dtype.is_floating_point or math.prod(piece.shape) * dtype.itemsize <= SMALL_BYTES:
        return ""
    return next((name for name, each in weights.items()
                 if each.shape == piece.shape and box_of(each) == piece.box
                 and each.element_size() < dtype.itemsize and _is_copy(seal, piece, each)), "")


def find(seal: TensorFile, site: Site, parameters: Mapping[str, torch.Tensor],
         points: Sequence[Any], base_points: list[int], *, equal: set[str]) -> StandIns:
    """Collective. equal: keys that the follower has."""
    usual = dict(moments(seal.tree))
    by_end: dict[str, str] = {}
    for key, end in usual.items():
        by_end[end] = "" if end in by_end else key      # two optimizers may share a weight
    # Any other weight is not the rounded common one, so that would be a wrong master for it.
    merged = {name: each for name, each in parameters.items() if f"parameters/{name}" in equal}
    followed, older = {}, {}
    for piece in seal.pieces:
        key = piece.key
        if piece.role == ELSEWHERE or key in equal or key in usual:
            continue
        if key.startswith(("state/", "parameters/state/")):
            followed[key] = f"run/outer/common/{_weight_of(seal, piece, merged)}"
        for index, point in enumerate(points):
            path, weights = point_path(index), point["copy"]["tensors"]
            if not key.startswith(path) or key.startswith(f"{path}outer/"):
                continue
            inner = key.removeprefix(path)
            ends = (inner[at + 1:] for at, letter in enumerate(inner) if letter == "/")
            moment = next((by_end[end] for end in ends if end in by_end), "")
            if point["step"] in base_points:
                older[key] = point_path(base_points.index(point["step"])) + inner
            elif inner.startswith("slots/") and moment:
                older[key] = moment
            else:       # a rollback drops the site's own steps anyway
                name = inner.removeprefix("tensors/")
                if name not in (point["copy"]["outer"] or {}).get("common", ()):
                    name = _weight_of(seal, piece, weights)
                followed[key] = f"{path}outer/common/{name}"
    ranks = site.share(lambda: followed)
    return StandIns({key: source for key, source in followed.items() if source in equal
                     and all(each.get(key, source) == source for each in ranks)}, older)
