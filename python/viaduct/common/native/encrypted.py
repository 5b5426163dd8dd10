"""Reads and writes encrypted files through libviaduct, which drives age and finds the keys.

No torch.
"""
from __future__ import annotations

import ctypes as c
import functools
import os
import re
import threading
import weakref
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, BinaryIO, Callable

from ... import library
from ...errors import ViaductError

SUFFIX = ".age"
TAG = r"\.([0-9a-f]{8})-[0-9a-f]{16}\.age"      # of a published file: see lib/base/security/crypt.h
ATTEMPTS = 3
_TEMPORARY = -7


@functools.cache
def _library() -> Any:
    loaded, p, n = library.load(), c.c_void_p, c.c_uint64
    if not hasattr(loaded, "viaduct_crypt_wanted"):
        raise ImportError("viaduct: libviaduct is older than this Python package. Install both "
                          "from one version.")
    arguments: dict[str, list[Any]] = {
        "wanted": [p, p], "create": [p, p, p, p], "put": [p, p, n, p], "finish": [p, c.c_bool, p],
        "open": [p, p, p, p], "read": [p, n, p, n, p], "rest": [p], "close": [p]}
    for name, types in arguments.items():
        getattr(loaded, f"viaduct_crypt_{name}").argtypes = types
    return loaded


def _call(name: str, *arguments: object) -> int:
    error = library.Error()
    code: int = getattr(_library(), f"viaduct_crypt_{name}")(*arguments, c.byref(error))
    if code < 0:
        raise ViaductError(error.text.decode(errors="replace"), code)
    return code


def _address(data: bytes | bytearray | memoryview) -> Any:
    return data if isinstance(data, bytes) else (c.c_char * 0).from_buffer(data)


def suffix_in(folder: Path) -> str:
    """Returns the suffix of new files in that folder, which is empty without encryption."""
    return SUFFIX if _call("wanted", os.fsencode(folder)) else ""


def tag(plain_sha256: str, stored_sha256: str) -> str:
    """Returns the end of a published file's name."""
    return f".{plain_sha256[:8]}-{stored_sha256[:16]}{SUFFIX}"


def stored_names(folder: Path | str, files: Sequence[tuple[str, str]]) -> list[str]:
    """Returns the names under which a checkpoint has these files, given by name and SHA-256."""
    there = set(os.listdir(folder))
    found = filter(None, (re.fullmatch("(.+)" + TAG, name) for name in sorted(there)))
    tagged = {(match[1], match[2]): match[0] for match in found if match[1] not in there}
    return [tagged.get((name, sha256[:8]), name) for name, sha256 in files]


def write(out: BinaryIO, path: Path,
          chunks: Callable[[], Iterable[bytes | bytearray | memoryview]]) -> None:
    """Encrypts the chunks into `out`.

    It tries again if a scheduler's signal to all processes has ended age.
    """
    for left in reversed(range(ATTEMPTS)):
        try:
            return _write(out.fileno(), path, chunks())
        except ViaductError as why:
            if why.code != _TEMPORARY or not left:
                raise
        os.ftruncate(out.fileno(), os.lseek(out.fileno(), 0, os.SEEK_SET))


def _write(fileno: int, path: Path, chunks: Iterable[bytes | bytearray | memoryview]) -> None:
    fd, writer, whole = c.c_int(fileno), c.c_void_p(), False
    _call("create", os.fsencode(path), c.byref(fd), c.byref(writer))
    try:
        for chunk in chunks:
            _call("put", writer, _address(chunk), len(chunk))
        whole = True
    finally:
        _call("finish", writer, whole)


class Reader:
    """Reads parts of an encrypted file. Ascending offsets are fastest."""

    def __init__(self, path: Path | str) -> None:
        self._handle, self._lock, size = c.c_void_p(), threading.Lock(), c.c_uint64()
        _call("open", os.fsencode(path), c.byref(self._handle), c.byref(size))
        self.size_bytes = size.value
        self._free = weakref.finalize(self, _library().viaduct_crypt_close, self._handle)
        self._free.atexit = False       # a checkpoint's thread may still read

    def read_into(self, into: memoryview | bytearray, offset: int) -> None:
        with self._lock:
            if not self._free.alive:
                raise ValueError("the checkpoint is closed")
            if len(into):
                _call("read", self._handle, offset, _address(into), len(into))

    def rest(self) -> None:
        """Ends its processes until the next read."""
        with self._lock:
            _library().viaduct_crypt_rest(self._handle)

    def close(self) -> None:
        with self._lock:
            self._free()
