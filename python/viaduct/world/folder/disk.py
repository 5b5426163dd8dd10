"""Reads the folder while the program may change it."""
from __future__ import annotations

import contextlib
import hashlib
import json
import os
import stat
import time
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Callable

from . import names
from .entries import ABSENT, DIR, FILE, LINK, LOG, ROOT, Entry, Listing

CHUNK_BYTES = 1 << 20
CLOCK_OF_FILES = 5      # CLOCK_REALTIME_COARSE
_SECOND_NS = 10 ** 9
_JSON_TRIES = 20
VANISHED = FileNotFoundError, NotADirectoryError


class Changed(Exception):
    """A file is no longer the one that was listed."""


def _entry(kind: str, status: os.stat_result) -> Entry:
    return Entry(kind, status.st_size if kind == FILE else 0, status.st_mtime_ns,
                 status.st_mode & 0o777, status.st_ino)


def look(root: Path, path: str, revalidate: bool = False) -> Entry:
    """revalidate: another node may have written it, which NFS shows only to open()."""
    full = f"{root}/{path}"
    try:
        status = os.lstat(full)
        if stat.S_ISLNK(status.st_mode):
            target = os.readlink(full)
            if target.startswith(f"{root}/"):   # other sites have the folder elsewhere
                target = os.path.relpath(target, os.path.dirname(full))
            return _entry(LINK, status)._replace(content=target)
        if not stat.S_ISREG(status.st_mode):
            return _entry(DIR, status) if stat.S_ISDIR(status.st_mode) else ABSENT
        if revalidate:
            with open(full, "rb", buffering=0) as file:
                status = os.fstat(file.fileno())
        return _entry(FILE, status)
    except VANISHED:
        return ABSENT


def scan(root: Path, logs: Collection[str] = (), revalidate: bool = False,
         enter: Callable[[str], None] | None = None) -> Listing:
    """logs: beside those with the name of one. enter: is called before a folder is read."""
    listing, paths = {}, [ROOT]
    while paths:
        path = paths.pop()
        entry = look(root, path, revalidate)
        if entry.kind == FILE and (path in logs or names.is_log(path)):
            entry = entry._replace(kind=LOG)
        if entry is not ABSENT:
            listing[path] = entry
        if entry.kind == DIR:
            if enter:
                enter(path)
            with contextlib.suppress(*VANISHED):
                paths += [name if path == ROOT else f"{path}/{name}"
                          for name in os.listdir(f"{root}/{path}") if not names.is_ignored(name)]
    return listing


def await_tick(entries: Iterable[Entry]) -> None:
    """Until a further write would get another time. Lustre has whole seconds."""
    newest = max((entry.mtime_ns for entry in entries if entry.has_bytes), default=0)
    until = newest + (1 if newest % _SECOND_NS else _SECOND_NS)
    ahead_ns = _SECOND_NS // 50 + until - newest    # a time further ahead is of another clock
    while 0 < until - time.clock_gettime_ns(CLOCK_OF_FILES) <= ahead_ns:
        time.sleep(0.0005)


def read(root: Path, path: str, entry: Entry) -> Iterator[bytes]:
    """Raises Changed, at the latest after the last chunk. A log may have grown."""
    try:
        with open(root / path, "rb", buffering=0) as file:
            left = entry.size_bytes
            while entry.kind == LOG or _entry(FILE, os.fstat(file.fileno())).stamp == entry.stamp:
                if not left:
                    return
                chunk = file.read(min(left, CHUNK_BYTES))
                if not chunk:
                    break
                left -= len(chunk)
                yield chunk
    except (*VANISHED, IsADirectoryError):
        pass
    raise Changed(path)


def whole_json(root: Path, path: str) -> bytes | None:
    """A version of a file that the program rewrites all the time. None: it is no JSON."""
    for _ in range(_JSON_TRIES):
        try:
            data = (root / path).read_bytes()
            json.loads(data)
            return data
        except (*VANISHED, ValueError, RecursionError):
            time.sleep(0.005)
    return None


def sha256_of(chunks: Iterable[bytes]) -> str:
    hasher = hashlib.sha256()
    for chunk in chunks:
        hasher.update(chunk)
    return hasher.hexdigest()


def begins_with(root: Path, path: str, earlier: Entry) -> bool:
    """Whether the file has only grown. earlier: with its hash."""
    try:
        return not earlier.size_bytes or earlier.content == sha256_of(
            read(root, path, earlier._replace(kind=LOG)))
    except Changed:
        return False


def checked(chunks: Iterable[bytes], sha256: str, error: Exception) -> Iterator[bytes]:
    hasher = hashlib.sha256()
    for chunk in chunks:
        hasher.update(chunk)
        yield chunk
    if hasher.hexdigest() != sha256:
        raise error


def nearest_existing(path: Path) -> Path:
    return next(each for each in (path, *path.parents) if each.is_dir())
