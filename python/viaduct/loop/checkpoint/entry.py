"""The state with which a site enters after it has followed: a seal of another site, in three parts.

The weights and the outer state are the follower's own, where their hashes equal the donor's. The
usual moments of optimizers come from the base, as do frozen parameters that have not changed.
stand_ins.py adds to both parts. All else is the rest, which crosses in one note.

A moving average is part of the rest. One from the base would miss rounds, and still count in the
final mean.
"""
from __future__ import annotations

import functools
import json
import os
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch

from ...common.checkpoint.labels import Label
from ...common.local_steps.outer import Outer
from ...common.tensors.hashes import MASK, box_hashes
from ...common.tensors.local_shards import box_of, local
from ...safetensors_header import MAX_HEADER_BYTES
from ..mesh.site import Site
from ..state.reader import Held, Source
from ..state.tensor_file import DTYPE_NAMES, DTYPES, ELSEWHERE, TensorFile, damaged
from ..sync import notes
from .stand_ins import StandIns, moments, point_path

REST_NAME = "the state that another site sends"
REST_BYTES_MAX = 24 << 20
Tensors = Mapping[str, torch.Tensor]


def followed(outer: Outer, weights: Tensors,
             points: Sequence[Mapping[str, Tensors] | None]) -> dict[str, torch.Tensor]:
    """What the rounds decide, by its keys in a seal. points: the outer state of each."""
    groups = {"run/outer/common": outer.common, "parameters": weights,
              "run/outer/momentum": outer.state_dict()["momentum"],
              **{f"{point_path(index)}outer/{kind}": group for index, point in enumerate(points)
                 for kind, group in (point or {}).items()}}
    return {f"{path}/{name}": group[name] for path, group in groups.items()
            for name in outer.common if name in group}


def hashes_of(tensors: Tensors, site: Site) -> dict[str, str]:
    """Collective. Those of State.digest, without its norms: all sites wait for this."""
    distinct = {id(each): (local(each), box_of(each).first) for each in tensors.values()}
    found = dict(zip(distinct, box_hashes(list(distinct.values()))))
    boxes: dict[str, dict[str, int]] = {}
    for rows in site.share(lambda: [[key, box_of(each), found[id(each)]]
                                    for key, each in tensors.items()]):
        for key, box, value in rows:
            boxes.setdefault(key, {}).setdefault(str(box), value)
    return {key: f"{sum(parts.values()) & MASK:016x}" for key, parts in boxes.items()}


def rest_of(seal: TensorFile, site: Site, equal: set[str], found: StandIns) -> tuple[bytes, str]:
    """Collective. The rest, or why there is none. equal: keys that the follower has."""
    of_base = dict(moments(seal.tree)).keys() | found.older.keys()
    pieces = [each for each in seal.pieces if each.role != ELSEWHERE]
    # Another site drops the residual of top-k anyway.
    older = {each.key: [each.dtype, each.shape] for each in pieces
             if each.key in of_base or each.key.startswith("run/outer/residual/")}
    made = {each.key: [found.followed[each.key], each.dtype] for each in pieces
            if each.key in found.followed}
    sent = [each for each in pieces if not any(each.key in some for some in (equal, older, made))]
    rows, size_bytes = [], 0
    for piece in sent:
        rows.append(piece._replace(offset=size_bytes))
        size_bytes += piece.size_bytes
    text = zlib.compress(json.dumps({**seal.header, "tensors": rows, "older": older,
                                     "made": made, "base_keys": found.older,
                                     "equal": [p.key for p in pieces if p.key in equal]}).encode())
    largest = max(((each.size_bytes, each.key) for each in sent), default=(0, ""))
    ranks = site.share(lambda: [size_bytes + len(text), largest])
    if sum(size for size, _ in ranks) > REST_BYTES_MAX:
        return b"", f"the rounds do not bring '{max(each for _, each in ranks)[1]}'"
    data = b"".join([len(text).to_bytes(8, "little"), text,
                     *(chunk for piece in sent for chunk in seal.chunks(piece))])
    return b"".join(site.gather(notes.encode([notes.Note({"kind": "rest"}, data)]))), ""


class RestFile(TensorFile):
    """Of one rank of the donor. It stays in memory, so it needs no encryption."""

    def __init__(self, data: bytes) -> None:
        with open(os.memfd_create("viaduct-rest"), "wb") as file:
            file.write(data)
            file.flush()
            super().__init__(REST_NAME, file.fileno())

    def locate(self) -> tuple[str | bytes, int, int]:
        end = 8 + int.from_bytes(self._read(8, 0), "little")
        if end > self.size_bytes:
            raise ValueError("the header is too long")
        try:
            text = zlib.decompressobj().decompress(self._read(end - 8, 8), MAX_HEADER_BYTES)
        except zlib.error as why:
            raise ValueError(why) from None
        return text, end, self.size_bytes - end


def _frozen(tree: Any) -> dict[str, int]:
    return {name: row[4][0] for name, row in tree["parameters"].items() if row[4]}


def _elements(tensor: torch.Tensor, dtype: str, first: int, count: int) -> torch.Tensor:
    return tensor.reshape(-1)[first:first + count].to(DTYPES[dtype])


def _base_key(file: RestFile, key: str) -> str:
    return str(file.header.get("base_keys", {}).get(key, key))


def _origins(file: RestFile) -> dict[str, tuple[str, str]]:
    """Of what the follower has itself: the key of its tensor, and another dtype or ""."""
    found = {**{key: (key, "") for key in file.header["equal"]}, **file.header.get("made", {})}
    for origin, dtype in found.values():
        if type(origin) is not str or (dtype and dtype not in DTYPES):
            raise ValueError("a tensor has no origin")
    return found


class Entry:
    """What a follower brings to its meeting."""

    def __init__(self, site: Site, base: Label, open_base: Callable[[], Source], *,
                 tensors: Tensors, hashes: Mapping[str, str], base_points: list[int]) -> None:
        self._site, self._open_base, self._tensors = site, open_base, tensors
        self.base, self.hashes, self.base_points = base, hashes, base_points
        self._rest: list[notes.Note] = []

    def take(self, rest: bytes) -> str:
        """Returns why the parts make no whole state, or nothing."""
        try:
            self._rest = notes.decode(rest)
        except ValueError as why:
            raise damaged(REST_NAME, why) from None
        if not self._rest:
            raise damaged(REST_NAME, "it is empty")
        base = self._open_base()
        try:
            for file in (RestFile(each.data) for each in self._rest):
                with file.parsing():
                    _origins(file)
                    then = _frozen(base.trees[file.rank]) if file.rank in base.trees else {}
                    lacking = [name for name, _ in _frozen(file.tree).items() - then.items()]
                    lacking += [key for key, (dtype, shape) in file.header["older"].items()
                                if not base.has(_base_key(file, key), dtype, tuple(shape))]
                if lacking:
                    return f"'{min(lacking)}' has changed its kind since step {self.base['step']}"
            return ""
        finally:
            base.close()

    def open(self) -> Source:
        files, base = [RestFile(each.data) for each in self._rest], self._open_base()
        source = Source(str(files[0].path), files, self._site, "")
        source.is_checkpoint = True
        source.also_closes.append(base.close)
        own = {}
        for file in files:
            frozen = (f"parameters/{name}" for name in _frozen(file.tree))
            for key in (*file.header["older"], *frozen):
                source.borrow(key, base, _base_key(file, key))
            own.update(_origins(file))
        for key, (origin, other_dtype) in own.items():
            if (each := self._tensors.get(origin)) is not None:     # else of another stage
                dtype = other_dtype or DTYPE_NAMES[each.dtype]
                source.add(key, Held(-1, dtype, tuple(each.shape), box_of(each),
                                     functools.partial(_elements, local(each), dtype)))
        return source
