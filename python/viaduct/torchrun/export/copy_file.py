"""Reads parts of one file in a copy of the folder, without unpacking the file."""
from __future__ import annotations

import bisect
import io
import itertools
from pathlib import Path
from typing import Any

from ...common.native import encrypted
from ...errors import ViaductError
from ..folder.files import disk, stored


class Decrypter:
    """Keeps one encrypted file open. Each open one has processes, which are slow to start."""

    def __init__(self) -> None:
        self._path: Path | None = None
        self._reader: encrypted.Reader | None = None

    def read_into(self, path: Path, into: memoryview, offset: int) -> None:
        if self._reader is None or path != self._path:
            if self._reader:
                self._reader.close()
            self._path, self._reader = path, encrypted.Reader(path)
        self._reader.read_into(into, offset)


class CopyFile(io.RawIOBase):
    """A file of a copy. It compares each piece with its hash before it gives any of its bytes."""

    def __init__(self, copy: stored.Copy, digest: str, decrypter: Decrypter) -> None:
        self._copy, self._pieces, self._decrypter = copy, copy.pieces(digest), decrypter
        self._starts = [0, *itertools.accumulate(each.size_bytes for each in self._pieces)]
        self._checked: set[str] = set()
        self._at = 0
        self.size_bytes = self._starts[-1]

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = 0) -> int:
        self._at = offset + (0, self._at, self.size_bytes)[whence]
        return self._at

    def readinto(self, buffer: Any) -> int:
        if self._at >= self.size_bytes:
            return 0
        index = bisect.bisect_right(self._starts, self._at) - 1
        sha256 = self._pieces[index].sha256
        blob, offset, _ = self._copy.locations[sha256]
        if sha256 not in self._checked:
            damaged = ViaductError(f"{self._copy.folder / blob} is damaged")
            for _chunk in disk.checked(self._copy.read_piece(sha256), sha256, damaged):
                pass
            self._checked.add(sha256)
        into = memoryview(buffer)[:self._starts[index + 1] - self._at]
        offset += self._at - self._starts[index]
        path = self._copy.files[blob]
        if path.suffix == encrypted.SUFFIX:
            self._decrypter.read_into(path, into, offset)
        else:
            with path.open("rb") as file:
                file.seek(offset)
                into = into[:file.readinto(into)]
        self._at += len(into)
        return len(into)
