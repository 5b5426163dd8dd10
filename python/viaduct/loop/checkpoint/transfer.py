"""A checkpoint folder as one stream of bytes, for a site that lacks it.

The stream has the length of a list, the list of names and sizes as JSON, and the files.
"""
from __future__ import annotations

import functools
import hashlib
import json
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from ...common.checkpoint.directory import same, sync
from ...common.checkpoint.labels import Label
from ...common.native import encrypted, hdf5
from ...errors import ViaductError

READ_BYTES = 8 << 20
MAX_LIST_BYTES, MAX_FILES, MAX_MANIFEST_BYTES = 16 << 20, 100_000, 64 << 20
NAME = re.compile(r"(part-[0-9a-f-]{1,80}\.h5|state-[0-9]{1,8}(-frozen)?\.safetensors)"
                  rf"({encrypted.TAG})?|manifest\.json")


def pack(folder: Path, offset: int) -> tuple[Iterator[bytes], int]:
    """Returns the stream from that offset on, and the size of the whole stream.

    model.h5 is left out: the receiver writes its own, so it cannot point to other files.
    """
    files = [(name, (folder / name).stat().st_size)
             for name in hdf5.all_files(folder) if name != "model.h5"]
    text = json.dumps(files).encode()
    head = len(text).to_bytes(8, "little") + text

    def parts() -> Iterator[bytes]:
        yield head[offset:]
        at = len(head)
        for name, length in files:
            if offset < at + length:
                with open(folder / name, "rb") as file:
                    file.seek(max(offset - at, 0))
                    yield from iter(functools.partial(file.read, READ_BYTES), b"")
            at += length

    return filter(None, parts()), len(head) + sum(length for _, length in files)


def mark_of(folder: Path) -> str:
    """Equal only for the same stream. Each encryption of a file has other bytes, and its time."""
    times = [(folder / name).stat().st_mtime_ns for name in hdf5.all_files(folder)]
    return hashlib.sha256((folder / hdf5.MANIFEST).read_bytes() + repr(times).encode()).hexdigest()


def _refusal(why: str) -> ViaductError:
    return ViaductError(f"the checkpoint that another site sends is refused: {why}")


def _listed(text: bytes, room_bytes: int) -> list[tuple[str, int]]:
    try:
        files = [(name, length) for name, length in json.loads(text)]
    except (TypeError, ValueError, RecursionError):
        raise _refusal("its list of files cannot be read") from None
    for name, length in files:
        if type(name) is not str or not NAME.fullmatch(name) or type(length) is not int:
            raise _refusal(f"it has the file {name!r:.100}")
        if not 0 < length <= (MAX_MANIFEST_BYTES if name == hdf5.MANIFEST else room_bytes):
            raise _refusal(f"{name} has {length} bytes")
    if (not 0 < len(files) <= MAX_FILES or len({name for name, _ in files}) < len(files)
            or files[-1][0] != hdf5.MANIFEST or sum(n for _, n in files) != room_bytes):
        raise _refusal("its list of files does not fit its size")
    return files


class Unpacker:
    def __init__(self, folder: Path, label: Label, total: int, mark: str) -> None:
        self.mark = mark
        self.folder, self.label, self.total, self.offset = folder, label, total, 0
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        if type(total) is not int or not 0 < total <= shutil.disk_usage(folder).free:
            raise _refusal(f"{folder.parent} has no room for {total} bytes")
        self._head, self._manifest = bytearray(), bytearray()
        self._names: list[str] = []
        self._left: list[tuple[str, int]] | None = None       # name, bytes still to come

    def take(self, data: bytes) -> bool:
        """True when the folder is whole and has the hashes of its manifest."""
        self.offset += len(data)
        if self.offset > self.total:
            raise _refusal("it is longer than announced")
        rest = memoryview(data if self._left is not None else self._take_head(data))
        while rest and self._left:
            name, length = self._left[0]
            part, rest = rest[:length], rest[length:]
            self._left[0] = name, length - len(part)
            if name == hdf5.MANIFEST:
                self._manifest += part
            else:
                with open(self.folder / name, "ab",
                          opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
                    file.write(part)
            if len(part) == length:
                self._left.pop(0)
        if self.offset == self.total:
            self._finish()
        return self.offset == self.total

    def _take_head(self, data: bytes) -> bytes:
        self._head += data
        length = int.from_bytes(self._head[:8], "little")
        if length > MAX_LIST_BYTES:
            raise _refusal("its list of files is too long")
        if len(self._head) < 8 + length:
            return b""
        self._left = _listed(bytes(self._head[8:8 + length]), self.total - 8 - length)
        self._names = [name for name, _ in self._left]
        suffix = encrypted.suffix_in(self.folder)
        if not all(name.endswith(suffix) for name in self._names[:-1]):
            raise _refusal("it is not encrypted")
        return bytes(self._head[8 + length:])

    def _finish(self) -> None:
        if self._left is None:
            raise _refusal("it ends early")
        for name in self._names[:-1]:
            sync(self.folder / name)
        hdf5.adopt(self.folder, bytes(self._manifest))
        if {*self._names, "model.h5"} != set(hdf5.all_files(self.folder)):
            raise _refusal("it has files that its manifest lacks")
        if not same(hdf5.script_of(self.folder).get("label"), self.label):
            raise _refusal("it is of another step")
