"""A rank's share of the merges that it cannot apply yet: in memory, and beyond that on disk."""
from __future__ import annotations

import collections
import contextlib
import shutil
from collections.abc import Mapping
from pathlib import Path

from ...common.native import encrypted
from ...errors import ViaductError
from ..state.tensor_file import FORMAT, STATE, Piece, TensorFile, write_safetensors
from ..sync.notes import Note

Share = Mapping[int, memoryview]
HEADER = {"format": FORMAT, "rank": 0, "size": 1, "site": "", "label": None, "tree": None}


class KeptRounds:
    """A queue. Its files are encrypted if checkpoints in that place are."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._rounds: collections.deque[tuple[int, dict[str, Note], Share | Path]] = (
            collections.deque())

    def __len__(self) -> int:
        return len(self._rounds)

    def add(self, number: int, notes: dict[str, Note], share: Share, *, spare_bytes: int,
            reserved_bytes: int) -> bool:
        """False: no room. spare_bytes: of memory. reserved_bytes: of the disk, for other files."""
        size_bytes = sum(each.nbytes for each in share.values())
        if size_bytes <= spare_bytes:
            self._rounds.append((number, notes, {index: memoryview(bytearray(data))
                                                 for index, data in share.items()}))
            return True
        pieces = [Piece(str(index), "uint8", (data.nbytes,), (0,), (data.nbytes,), STATE, 0)
                  for index, data in share.items()]
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            if shutil.disk_usage(self._folder).free < size_bytes + reserved_bytes:
                return False
            path = self._folder / f"round-{number}{encrypted.suffix_in(self._folder)}"
            write_safetensors(path, HEADER, pieces, lambda piece: [share[int(piece.key)]])
        except (OSError, ViaductError):
            return False
        self._rounds.append((number, notes, path))
        return True

    def pop(self) -> tuple[int, dict[str, Note], Share]:
        """The oldest."""
        number, notes, kept = self._rounds.popleft()
        if not isinstance(kept, Path):
            return number, notes, kept
        share = {}
        with contextlib.closing(TensorFile(kept)) as file:
            for piece in file.pieces:
                data = share[int(piece.key)] = memoryview(bytearray(piece.size_bytes))
                file.read_into(data, piece.offset)
        kept.unlink()
        return number, notes, share

    def clear(self) -> None:
        self._rounds.clear()
        shutil.rmtree(self._folder, ignore_errors=True)
