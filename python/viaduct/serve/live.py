"""REGISTRY/live/MODEL: how `serve`, `promote` and `rollout` meet.

Each file has one writer, which renews it all the time. An old file means a dead writer. So a
rollout that is killed leaves no canary behind.

The registry is the only truth about the champion. A canary is no alias there, because an alias
would outlive a killed rollout.
"""
from __future__ import annotations

import contextlib
import json
import os
import socket
import stat
import threading
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from .errors import CONFLICT, DENIED, ServeError

RENEW_S = 1
DEAD_S = 30
FILE_BYTES = 1 << 20
LEASE = "rollout.json"


@dataclass
class Status:
    """Of one `viaduct models serve`. move, rollout: the requests that `failures` belongs to."""

    url: str
    server: str = ""
    move: int = 0
    rollout: str = ""
    champion: int = 0
    canary: int = 0
    share: float = 0
    failures: dict[str, str] = field(default_factory=dict)      # by version
    baseline: dict[str, Any] = field(default_factory=dict)      # the champion's Replay


@dataclass
class Lease:
    """A rollout's request. It ends with the next move of the champion, also a move back."""

    rollout: str
    move: int
    canary: int
    share: float = 0


def _read(path: Path) -> dict[str, Any] | None:
    try:
        with path.open("rb") as file:
            if time.time() - os.fstat(file.fileno()).st_mtime > DEAD_S:
                return None
            value = json.loads(file.read(FILE_BYTES))
    except (OSError, ValueError, RecursionError):
        return None
    return value if isinstance(value, dict) else None


def _fits(value: dict[str, Any] | None, example: Any) -> bool:
    kinds = {key: (int, float) if key == "share" else type(v) for key, v in vars(example).items()}
    return value is not None and value.keys() == kinds.keys() and all(
        isinstance(value[key], kind) for key, kind in kinds.items())


def statuses(folder: Path) -> dict[str, Status]:
    found = {path.stem.removeprefix("server-"): _read(path)
             for path in folder.glob("server-*.json")}
    return {name: Status(**value) for name, value in sorted(found.items())
            if value and _fits(value, Status(""))}


def lease(folder: Path) -> Lease | None:
    value = _read(folder / LEASE)
    if value and _fits(value, Lease("", 0, 0)) and 0 <= value["share"] < 100:
        return Lease(**value)
    return None


def _make(folder: Path) -> None:
    """With the rights of the registry, which may belong to a group."""
    top = folder.parents[1].stat()
    for level in folder.parent, folder:
        with contextlib.suppress(FileExistsError):
            level.mkdir()
            with contextlib.suppress(OSError):
                os.chown(level, -1, top.st_gid)
            with contextlib.suppress(OSError):
                level.chmod(stat.S_IMODE(top.st_mode))


class Beacon:
    """Keeps one file fresh, from a thread of its own."""

    def __init__(self, path: Path, value: Status | Lease) -> None:
        self._path, self._text = path, ""
        self._lock, self._over = threading.Lock(), threading.Event()
        try:
            _make(path.parent)
            self.set(value)
        except OSError as why:
            raise ServeError(f"cannot write {path}: {why.strerror}", DENIED) from None
        threading.Thread(target=self._renew, daemon=True).start()

    def _write(self, text: str) -> None:
        new = self._path.with_name(f".{socket.gethostname()}-{os.getpid()}.new")
        new.write_text(text)
        folder = new.parent.stat()
        with contextlib.suppress(OSError):
            os.chown(new, -1, folder.st_gid)
        with contextlib.suppress(OSError):      # for those who may read the folder
            new.chmod(0o600 | folder.st_mode & 0o044)
        new.replace(self._path)

    def set(self, value: Status | Lease) -> None:
        text = json.dumps(asdict(value))
        with self._lock:
            if text != self._text:
                self._write(text)
                self._text = text

    def _renew(self) -> None:
        while not self._over.wait(RENEW_S):
            with self._lock, contextlib.suppress(OSError):
                if not self._over.is_set():
                    os.utime(self._path) if self._path.exists() else self._write(self._text)

    def close(self, remove: bool = True) -> None:
        with self._lock:
            self._over.set()
            if remove:
                with contextlib.suppress(OSError):
                    self._path.unlink()


def announce(folder: Path, status: Status) -> Beacon:
    for path in folder.glob("server-*.json"):       # of servers that were killed
        if _read(path) is None:
            with contextlib.suppress(OSError):
                path.unlink()
    return Beacon(folder / f"server-{socket.gethostname()}-{os.getpid()}.json", status)


def request(folder: Path, wanted: Lease) -> Beacon:
    """Of two rollouts that pass this check at once, the servers follow one. The other ends."""
    other = lease(folder)
    if other and other.move == wanted.move:
        raise ServeError(f"version {other.canary} is being rolled out; wait until that ends, or "
                         f"{DEAD_S} s if its command was killed", CONFLICT)
    return Beacon(folder / LEASE, wanted)
