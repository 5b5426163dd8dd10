"""Keeps what installs, builds and checkers made outside the clone, under a hash of their inputs.

usage: cache.py save|restore KIND FOLDER <INPUTS

An entry is one file that appears by a rename, so processes need no lock and may be killed.
"""
from __future__ import annotations

import contextlib
import hashlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path

LIMITS_MB = {"clang-tidy": 10, "fuzz": 100, "mypy": 500, "release": 200, "venv": 8000}
BLOCK_BYTES = 4096


def top_folder() -> Path:
    home = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return Path(os.environ.get("TEST_CACHE") or home / "viaduct-tests").absolute()


def key_of(*inputs: str | bytes) -> str:
    digests = (hashlib.sha256(os.fsencode(part)).digest() for part in inputs)
    return hashlib.sha256(b"".join(digests)).hexdigest()


class Entry:
    def __init__(self, kind: str, key: str) -> None:
        self.path = top_folder() / kind / key
        self.limit_bytes = LIMITS_MB[kind] * 10**6

    def use(self) -> bool:
        """Whether the entry exists. If so, it is now the last to be pruned."""
        try:
            os.utime(self.path)
        except OSError:
            return False
        return True

    def restore(self, folder: Path) -> bool:
        """Creates the folder whole, or not at all."""
        if not self.use():
            return False
        folder.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder.parent) as temporary:
            new = Path(temporary, "new")
            new.mkdir()
            if subprocess.call(["tar", "-xf", self.path], cwd=new) != 0:
                return False
            new.rename(folder)
        return True

    def save(self, folder: Path | None = None) -> None:
        """Without a folder the entry is only a mark. A cache that cannot be written is no error."""
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.NamedTemporaryFile(dir=self.path.parent, delete=False) as file:
                try:
                    if folder:
                        subprocess.run(["tar", "-c", "."], cwd=folder, stdout=file, check=True)
                        os.fsync(file.fileno())
                    os.replace(file.name, self.path)
                finally:
                    Path(file.name).unlink(missing_ok=True)
            self._prune()
        except (OSError, subprocess.CalledProcessError) as why:
            print(f"viaduct: not cached: {why}", file=sys.stderr)

    def _prune(self) -> None:
        """Keeps the entries that were used last. Files of killed writers age in the same way."""
        entries = []
        for path in self.path.parent.iterdir():
            with contextlib.suppress(FileNotFoundError):
                entries.append((path.stat(), path))
        total_bytes = 0
        for status, path in sorted(entries, key=lambda entry: -entry[0].st_mtime_ns):
            total_bytes += max(status.st_size, BLOCK_BYTES)
            if total_bytes > self.limit_bytes:
                path.unlink(missing_ok=True)


def main(words: list[str]) -> int:
    if len(words) != 3 or words[0] not in ("save", "restore") or words[1] not in LIMITS_MB:
        sys.exit(__doc__)
    entry, folder = Entry(words[1], key_of(sys.stdin.buffer.read())), Path(words[2])
    if words[0] == "restore":
        return 0 if entry.restore(folder) else 1
    entry.save(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
