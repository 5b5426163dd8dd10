"""The sums that a rank has received since its seal, in shared memory. No torch.

The servers keep only the newest sum. A step with several exchanges needs the earlier ones again
after a restart. One file holds this rank's tensors of one round.

A small exchange, such as run.mean(), needs the journal too. Its commit replaces the servers' only
copy of the gradients' sum.
"""
from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import BinaryIO

# A logout deletes the files. The oldest stay open, because overlap merges the first sum since the
# seal from here, also without a restart.
MAX_OPEN_FILES = 16
REUSED_BYTES = 1 << 20      # from this size on, new pages cost more than the copy


class Journal:
    """Of one rank in one generation."""

    def __init__(self, prefix: str, generation: int) -> None:
        """Removes what other generations left."""
        self._folder, self._stem = Path(prefix).parent, f"{Path(prefix).name}-{generation}-"
        self.rounds: set[int] = set()
        self._open: dict[int, BinaryIO] = {}
        self.reuses_files = False       # on CPUs, the script needs that memory between two writes
        self._large: dict[int, int] = {}        # by round: bytes of a file that will be reused
        self._spare: dict[Path, int] = {}
        for path in self._folder.glob(f"{Path(prefix).name}-*"):
            rest = path.name[len(self._stem):]
            if path.name.startswith(self._stem) and rest.isdigit():
                self.rounds.add(int(rest))
            else:
                path.unlink(missing_ok=True)
        for number in sorted(self.rounds):
            try:
                self._keep_open(number, open(self._path(number), "r+b"))
            except FileNotFoundError:
                self.rounds.remove(number)

    def _keep_open(self, number: int, file: BinaryIO) -> None:
        if len(self._open) < MAX_OPEN_FILES:
            self._open[number] = file
        else:
            file.close()

    def _path(self, number: int) -> Path:
        return self._folder / f"{self._stem}{number}"

    def _take_spare(self, size_bytes: int, to: Path) -> None:
        if self._spare:
            path = min(self._spare, key=lambda path: abs(self._spare[path] - size_bytes))
            del self._spare[path]
            with contextlib.suppress(FileNotFoundError):
                path.replace(to)

    def write(self, number: int, tensors: Mapping[int, memoryview]) -> None:
        """The file gets its name when it is whole."""
        partial = self._folder / f"{self._stem}partial"
        sizes = [[index, data.nbytes] for index, data in tensors.items()]
        size_bytes = sum(size for _, size in sizes)
        if self.reuses_files and size_bytes >= REUSED_BYTES:
            self._large[number] = size_bytes
            self._take_spare(size_bytes, partial)
        try:
            self._folder.mkdir(0o700, parents=True, exist_ok=True)      # a logout removes it
            with open(os.open(partial, os.O_RDWR | os.O_CREAT, 0o600), "r+b") as out:
                out.write(json.dumps(sizes).encode() + b"\n")
                for data in tensors.values():
                    out.write(data)
                out.truncate()
                self._keep_open(number, open(os.dup(out.fileno()), "r+b"))
        except OSError as why:
            partial.unlink(missing_ok=True)
            raise RuntimeError(
                f"cannot keep the sums of this step in {self._folder}: {why.strerror}. Make room "
                "there, or set VIADUCT_SHM_DIR.") from None
        with contextlib.suppress(FileNotFoundError):    # as if the logout had come just after
            partial.replace(self._path(number))
        self.rounds.add(number)

    def read(self, number: int) -> dict[int, memoryview]:
        """What write() was given."""
        tensors, path, kept = {}, self._path(number), self._open.get(number)
        with open(os.dup(kept.fileno()) if kept else path, "rb") as file:
            file.seek(0)
            for index, size_bytes in json.loads(file.readline()):
                tensors[index] = memoryview(bytearray(size_bytes))
                if file.readinto(tensors[index]) != size_bytes:
                    raise RuntimeError(f"{path} is damaged. Resume the run from a checkpoint.")
        return tensors

    def drop_below(self, number: int) -> None:
        """A seal has made these rounds useless."""
        for old in sorted(self.rounds):
            if old < number:
                self.rounds.remove(old)
                self._drop(old)

    def _drop(self, number: int) -> None:
        path, is_spare = self._path(number), False
        with contextlib.suppress(FileNotFoundError):
            if size_bytes := self._large.pop(number, 0):
                self._spare[path.replace(f"{path}-spare")], is_spare = size_bytes, True
            else:
                path.unlink()
        if file := self._open.pop(number, None):
            if not is_spare:
                os.ftruncate(file.fileno(), 0)      # a loader's forked worker has it open too
            file.close()
