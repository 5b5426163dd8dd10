"""Hashes each tensor whole, and does so again only after a change.

PyTorch counts the writes to a tensor, except for those through `.data`. A sample shows these.
"""
from __future__ import annotations

import collections
import contextlib
import math
import zlib
from collections.abc import Mapping
from typing import NamedTuple

import torch

from ..tensors import hashes
from ..tensors.local_shards import box_of, is_distributed, local
from .format import Value

PLAIN = torch.Tensor, torch.nn.Parameter
SAMPLE_ELEMENTS, WHOLE_ELEMENTS = 128, 1 << 14      # a small tensor is its own sample


class _Seen(NamedTuple):
    state: tuple[object, ...]
    dtype: torch.dtype
    value: Value
    changes: int


def readable(tensor: torch.Tensor) -> torch.Tensor | None:
    """This rank's part, if it holds plain numbers now. Sharding and offloading may free them."""
    own = local(tensor)
    if type(own) not in PLAIN or own.layout != torch.strided or own.is_quantized or (
            not own.is_cpu and own.device.type in ("meta", "xla")):
        return None
    return own if own.untyped_storage().nbytes() or not own.numel() else None


def _sample(own: torch.Tensor) -> torch.Tensor:
    if not own.is_contiguous():
        return hashes.sample(own).reshape(-1) if own.numel() else own.reshape(-1)
    count = own.numel()
    if count <= WHOLE_ELEMENTS:
        return own.as_strided((count,), (1,))
    return own.as_strided((SAMPLE_ELEMENTS,), ((count // SAMPLE_ELEMENTS - 1) | 1,))


def _checksums(tensors: Mapping[str, torch.Tensor]) -> dict[str, int]:
    """Of their samples, with one wait for each GPU and type."""
    groups = collections.defaultdict(list)
    for name, own in tensors.items():
        sample = _sample(own)
        groups[sample.device, sample.dtype].append((name, sample))
    found = {}
    for group in groups.values():
        data = memoryview(hashes.bytes_of(torch.cat([sample for _, sample in group])))
        for name, sample in group:
            found[name], data = zlib.crc32(data[:sample.nbytes]), data[sample.nbytes:]
    return found


def value_of(own: torch.Tensor, first: tuple[int, ...], has_norm: bool) -> Value:
    ((hash_, squares),) = hashes.measure([(own, first)], squares=has_norm)
    return Value(first, own.numel(), hash_,
                 math.sqrt(squares) if has_norm and math.isfinite(squares) else None)


class Values:
    """Of the tensors of one model."""

    def __init__(self) -> None:
        self._seen: dict[str, _Seen] = {}

    def changes(self, name: str) -> int:
        return self._seen[name].changes if name in self._seen else 0

    def of(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, Value]:
        """Leaves out those that this rank cannot read."""
        owns = {name: own for name, each in tensors.items() if (own := readable(each)) is not None}
        found = {}
        for name, checksum in _checksums(owns).items():
            tensor, own, seen = tensors[name], owns[name], self._seen.get(name)
            state = checksum, own.data_ptr(), own.shape, own.is_inference() or tensor._version
            if not seen or seen.state != state:
                with contextlib.suppress(ValueError):       # its part is no box
                    self._seen[name] = self._renewed(seen, state, tensor, own)
            if name in self._seen:
                found[name] = self._seen[name].value
        return found

    def _renewed(self, seen: _Seen | None, state: tuple[object, ...], tensor: torch.Tensor,
                 own: torch.Tensor) -> _Seen:
        first = box_of(tensor).first if is_distributed(tensor) else (0,) * own.dim()
        value = value_of(own, first, not isinstance(tensor, torch.nn.Parameter))
        if seen is None:
            return _Seen(state, own.dtype, value, 0)
        is_alike = (seen.dtype, seen.value[:2]) == (own.dtype, value[:2])   # not cast or gathered
        if is_alike and seen.value.hash == value.hash:
            return seen._replace(state=state)
        return _Seen(state, own.dtype, value, seen.changes + is_alike)
