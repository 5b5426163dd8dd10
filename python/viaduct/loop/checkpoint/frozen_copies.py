"""Gives a checkpoint the large frozen parameters, which its seal leaves out.

No thread reads them from the model beside the script, which may change or free them at any time.
But they have the values of the start, so one copy serves all checkpoints of a process.

The copy is made at the first checkpoint, and not at the start, where each restart would wait for
it.
"""
from __future__ import annotations

import contextlib
import dataclasses
import functools
import shutil
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import torch

from ...common import room
from ...common.native import encrypted
from ...common.tensors import hashes
from ...common.tensors.inventory import gpus_of
from ...common.tensors.local_shards import box_of, local
from ...errors import ViaductError
from ..mesh.site import Site
from ..state.frozen import Frozen
from ..state.tensor_file import (
    CHUNK_BYTES,
    ELSEWHERE,
    Item,
    Piece,
    TensorFile,
    memory_of,
    row_major,
    write_safetensors,
)

Rows = Callable[[], Iterator[torch.Tensor]]     # as row_major() yields them
PREFIX = "parameters/"
WORK_COPIES = 3     # on disk, beside the kept checkpoints: this one, and two of the next checkpoint


class Wanted(NamedTuple):
    piece: Piece
    hash: int
    rows: Rows


@dataclasses.dataclass(frozen=True)
class StoredRows:
    file: TensorFile
    piece: Piece

    def __call__(self) -> Iterator[torch.Tensor]:
        count, row = self.piece.extent[0], torch.Size(self.piece.extent[1:])
        step = max(1, CHUNK_BYTES * count // self.piece.size_bytes)
        for at in range(0, count, step):
            yield self.file.elements(self.piece, at * row.numel(),
                                     min(step, count - at) * row.numel()).view(-1, *row)


class LeftOut:
    """This rank's share for one checkpoint. Without a copy, write it before the script goes on."""

    def __init__(self, seal: TensorFile, frozen: Frozen) -> None:
        self._seal, self._frozen = seal, frozen
        self._wanted: dict[str, Wanted] = {}
        self._live: dict[str, torch.Tensor] = {}        # those without a copy
        for name, row in seal.tree["parameters"].items():
            if row[4] and row[4][1] != ELSEWHERE:
                p = frozen.live.get(name)
                if p is None:
                    raise _changed(name)
                item = Item(PREFIX + name, local(p), tuple(p.shape), box_of(p).first)
                item.role, self._live[name] = row[4][1], item.tensor
                self._wanted[name] = Wanted(item.piece(0), row[4][0],
                                            functools.partial(row_major, item.tensor))

    @property
    def is_copied(self) -> bool:
        return not self._live

    def pieces(self, role: str) -> list[Piece]:
        return [each.piece for each in self._wanted.values() if each.piece.role == role]

    def chunks(self, piece: Piece) -> Iterator[memoryview]:
        """Raises at the end unless they have the seal's hash."""
        name = piece.key.removeprefix(PREFIX)
        value, first = 0, list(piece.first)
        for part in self._wanted[name].rows():
            value += hashes.box_hash(part, tuple(first))
            first[0] += len(part)
            yield memory_of(part)
        if value & hashes.MASK != self._wanted[name].hash:
            self._frozen.changed(name)
            raise _changed(name)

    def rest(self) -> None:
        """When all is written."""
        for each in self._wanted.values():
            if isinstance(each.rows, StoredRows):
                each.rows.file.rest()

    def copy_from_gpus(self, site: Site) -> None:
        """For this checkpoint only."""
        if gpus_of(list(self._live.values())):
            self._copy_to_memory(site)

    def copy_once(self, site: Site, path: Path, kept_checkpoints: int) -> None:
        """For this checkpoint and all later ones.

        path: for a file, if memory is short.
        """
        starts = dict(self._frozen.starts)
        self._use({name: start.copy for name, start in starts.items()
                   if start.copy and name in self._live})
        if self._live:
            self._copy_to_memory(site)
        if self._live:
            self._copy_to_disk(path, site.size * (kept_checkpoints + WORK_COPIES))
        for name, start in starts.items():
            is_copied = name in self._wanted and name not in self._live
            start.copy = self._wanted[name].rows if is_copied else None

    def _use(self, copies: Mapping[str, Rows]) -> None:
        for name, rows in copies.items():
            self._wanted[name] = self._wanted[name]._replace(rows=rows)
            del self._live[name]

    def _live_bytes(self) -> int:
        return sum(tensor.nbytes for tensor in self._live.values())

    def _copy_to_memory(self, site: Site) -> None:
        if self._live_bytes() <= room.spare_bytes(None, site.local_size):
            with contextlib.suppress(RuntimeError):     # as under `ulimit -v`
                self._use({name: functools.partial(row_major, _on_host(tensor))
                           for name, tensor in self._live.items()})

    def _copy_to_disk(self, path: Path, room_factor: int) -> None:
        """The file loses its name at once, so it ends with the process."""
        path.parent.mkdir(parents=True, exist_ok=True)
        if shutil.disk_usage(path.parent).free < room_factor * self._live_bytes():
            return
        path = path.with_name(path.name + encrypted.suffix_in(path.parent))
        try:
            write_safetensors(path, {**self._seal.header, "tree": None},
                              [self._wanted[name].piece for name in self._live], self.chunks)
            # NFS keeps a name for an open file, which must not be in the checkpoint.
            path = path.replace(path.parent.with_name(f"{path.parent.name}-{path.name}"))
            file = TensorFile(path)
        finally:
            path.unlink(missing_ok=True)
        self._use({piece.key.removeprefix(PREFIX): StoredRows(file, piece)
                   for piece in file.pieces})


def _on_host(tensor: torch.Tensor) -> torch.Tensor:
    """Not by to(), which the parameters of quantized layers override."""
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu").copy_(tensor)


def _changed(name: str) -> ViaductError:
    return ViaductError(f"the frozen parameter '{name}' has changed since that step. It is sealed "
                        "from now on, so the next checkpoint will have it.")
