"""Results of builds and checkers, kept outside the clone under a hash of their inputs.

An entry is one file that appears by a rename, so processes need no lock and may be killed.
"""
from __future__ import annotations

import contextlib
import hashlib
import os
import sys
import tempfile
from pathlib import Path

BLOCK_BYTES = 4096
DIGEST_BYTES = 32


def folder() -> Path:
    home = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return Path(os.environ.get("TEST_CACHE") or home / "viaduct-tests").absolute()


def key_of(*inputs: str | bytes) -> str:
    digests = (hashlib.sha256(os.fsencode(part)).digest() for part in inputs)
    return hashlib.sha256(b"".join(digests)).hexdigest()


class Cache:
    def __init__(self, name: str, limit_bytes: int) -> None:
        self.folder = folder() / name
        self.limit_bytes = limit_bytes

    def get(self, key: str) -> bytes | None:
        """None if the entry is missing or damaged."""
        try:
            stored = (self.folder / key).read_bytes()
            os.utime(self.folder / key)
        except OSError:
            return None
        data = stored[DIGEST_BYTES:]
        return data if hashlib.sha256(data).digest() == stored[:DIGEST_BYTES] else None

    def put(self, key: str, data: bytes) -> None:
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            with tempfile.NamedTemporaryFile(dir=self.folder, delete=False) as file:
                file.write(hashlib.sha256(data).digest() + data)
            os.replace(file.name, self.folder / key)
            self._prune()
        except OSError as why:
            print(f"viaduct: not cached: {why}", file=sys.stderr)

    def _prune(self) -> None:
        """Keeps the entries that were used last. Files of killed writers age in the same way."""
        entries = []
        for path in self.folder.iterdir():
            with contextlib.suppress(FileNotFoundError):
                entries.append((path.stat(), path))
        total_bytes = 0
        for status, path in sorted(entries, key=lambda entry: -entry[0].st_mtime_ns):
            total_bytes += max(status.st_size, BLOCK_BYTES)
            if total_bytes > self.limit_bytes:
                path.unlink(missing_ok=True)
