"""Tells a rank which of its threads and processes have written into the folder. No torch.

The preloaded library appends a record to a file of the rank's parent for each file that is opened
for writing or gets a new name: "PROCESS PARENT THREAD PATH", ended by a zero byte.
"""
from __future__ import annotations

import contextlib
import ctypes
import os
import sys
import threading
from pathlib import Path
from typing import Any, Callable, NamedTuple

from .... import patches
from ..files import entries

FILE = "writes"
RENEWED_BYTES = 1 << 18     # a longer file is replaced by an empty one
RECORD_BYTES_MAX = entries.PATH_BYTES_MAX + 64


class Write(NamedTuple):
    pid: int
    parent_pid: int
    thread: int     # as the kernel numbers it
    path: str       # relative to the folder


def decode(record: bytes) -> Write | None:
    *numbers, path = record.split(b" ", 3)
    if len(numbers) == 3 and all(each.isdigit() and len(each) < 20 for each in numbers) and (
            entries.is_path(text := os.fsdecode(path))):
        return Write(int(numbers[0]), int(numbers[1]), int(numbers[2]), text)
    return None


def note(folder: str, path: str) -> None:
    """Records a write, as the preloaded library does. folder: that of the rank's parent."""
    with contextlib.suppress(OSError):
        descriptor = os.open(Path(folder, FILE), os.O_WRONLY | os.O_APPEND)
        try:
            os.write(descriptor, b"%d %d %d %s\0" % (os.getpid(), os.getppid(),
                                                     threading.get_native_id(), os.fsencode(path)))
        finally:
            os.close(descriptor)


class Reader:
    """Reads the records since its last call. While there are none, that costs one system call."""

    def __init__(self, folder: str, is_owner: bool = True) -> None:
        """Opens the records. is_owner: it replaces a long file. Any other reader follows that."""
        self._path, self._is_owner = Path(folder, FILE), is_owner
        self._files = [os.open(self._path, os.O_RDONLY | os.O_CREAT, 0o600)]
        self._rest, self._read_bytes = b"", 0

    def take(self) -> list[Write]:
        data = self._rest
        if not (self._is_owner or self._follow()):
            data = b"0 0 0 %s\0%s" % (entries.ROOT.encode(), data)     # any file may be new
        for descriptor in self._files:
            while chunk := os.read(descriptor, 1 << 16):
                data += chunk
        if not data:
            return []
        self._read_bytes += len(data) - len(self._rest)
        *records, rest = data.split(b"\0")
        self._rest = rest[:RECORD_BYTES_MAX]
        if self._is_owner and self._read_bytes > RENEWED_BYTES:
            self._renew()
        while len(self._files) > 2:
            os.close(self._files.pop(0))
        return list(filter(None, map(decode, records)))

    def _renew(self) -> None:
        """Replaces the file. The old one is read until next time, as a writer may have it open."""
        with contextlib.suppress(OSError):
            (made := self._path.with_suffix(".new")).touch(0o600)
            made.write_bytes(self._heading())
            self._files.append(os.open(made, os.O_RDONLY))
            made.replace(self._path)
        self._read_bytes = 0

    def _heading(self) -> bytes:
        """Returns how the file begins that follows the present one. It is no valid record."""
        return b"after-%d\0" % os.fstat(self._files[-1]).st_ino

    def _follow(self) -> bool:
        """Returns False if a whole file has come and gone since the last call."""
        with contextlib.suppress(OSError):
            if not os.path.samestat(self._path.stat(), os.fstat(self._files[-1])):
                heading = self._heading()
                self._files.append(os.open(self._path, os.O_RDONLY))
                return os.pread(self._files[-1], len(heading), 0) == heading
        return True

    def close(self) -> None:
        while self._files:
            os.close(self._files.pop())


def inside(root: Path, path: object) -> str:
    """Returns that path relative to the folder, or nothing."""
    if not isinstance(path, (str, bytes, os.PathLike)):
        return ""
    given = Path(os.fsdecode(path))
    full = Path(os.path.realpath(given.parent), given.name)
    if full.is_relative_to(root):
        return str(full.relative_to(root))
    for above in full.parents:      # a container may have mounted the folder at a second path
        with contextlib.suppress(OSError):
            if above.samefile(root):
                return str(full.relative_to(above))
    return ""


def listen(root: Path, hear: Callable[[str], None]) -> None:
    """Calls `hear` before this process writes a path of the folder from Python."""
    def tell(path: object) -> None:
        if found := inside(root, path):
            hear(found)

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and arguments[2] & os.O_ACCMODE != os.O_RDONLY:
            tell(arguments[0])
        elif event in ("os.rename", "os.link"):
            tell(arguments[1])

    def writes_to(at: int) -> Callable[..., Any]:
        def call(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
            for path in arguments[at:at + 1]:
                tell(path)
            return original(*arguments, **keywords)
        return call

    sys.addaudithook(audit)
    # These two open their files in native code.
    patches.wrap("torch.serialization:_open_zipfile_writer", writes_to(0), optional=True)
    patches.wrap("safetensors.torch:serialize_file", writes_to(1), optional=True)


def is_preloaded() -> bool:
    return hasattr(ctypes.CDLL(None), "viaduct_folder_preloaded")
