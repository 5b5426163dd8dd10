"""Decides whether a file outside checkpoint.folder belongs to a save. No torch.

It does if the folder has another rank's file of that name in its place. It also does if the
training continues after it, and it holds state of its rank that this rank never puts into the
folder. A cache holds no such state, and an export repeats the folder's state or ends the training.
"""
from __future__ import annotations

import contextlib
import itertools
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from ..files import names

WEIGHTS, OPTIMIZER = "weights", "optimizer state"
NEIGHBOURS_MAX = 1024


class Saved(NamedTuple):
    path: Path      # without links
    status: os.stat_result
    kinds: frozenset[str]
    step: int


def _neighbours(path: Path) -> Iterator[Path]:
    with contextlib.suppress(OSError), os.scandir(path.parent) as found:
        yield from map(Path, itertools.islice(found, NEIGHBOURS_MAX))


def present_path(file: Saved) -> Path | None:
    """Returns a file's path after the rename with which a program finishes it or its directory."""
    if os.path.exists(file.path):
        return file.path
    for path in itertools.chain(_neighbours(file.path), (
            folder / file.path.name for folder in _neighbours(file.path.parent))):
        with contextlib.suppress(OSError):
            status = path.lstat()
            if os.path.samestat(status, file.status) and status.st_size == file.status.st_size:
                return path
    return None


class Judge:
    """Judges the files of one rank."""

    def __init__(self, root: Path, rank: int, ranks: int) -> None:
        self._root, self._rank = root, rank
        self._others = sorted({0, ranks - 1} - {rank})
        self._number = re.compile(rf"(?<!\d)0*{rank}(?!\d)")
        self._numbered_steps: set[int] = set()
        self.kinds_inside: set[str] = set()

    def is_suspect(self, file: Saved) -> bool:
        return bool(file.kinds or self._number.search("/".join(file.path.parts[-2:])))

    def complaint(self, file: Saved, training_continued: bool) -> str:
        """Returns the path and why a copy needs the file, or nothing."""
        path = present_path(file)
        if path and path.is_relative_to(self._root):
            path = None
        if path and (sibling := self._sibling(path)):
            return f"{path}, although the folder has {sibling}"
        lacking = file.kinds - self.kinds_inside
        if not lacking or not training_continued or (path and not self._is_own(path, file)):
            return ""
        has_save = False
        for name, size_bytes in self._files_inside():
            if size_bytes == file.status.st_size and (not self._rank or self._number.search(name)):
                self.kinds_inside |= file.kinds     # the program has copied or moved it in
                return ""
            has_save = has_save or names.holds_state(name)
        if not path or not has_save:
            return ""
        return f"{path}, and the folder has no {min(lacking)} of this rank"

    def _sibling(self, path: Path) -> str:
        """Finds a file whose path in the folder is an end of this path, with another rank."""
        # In a bare name at rank 0, the number is more likely that of an export's epoch.
        ends = ["/".join(path.parts[-count:])
                for count in range(1 if self._rank else 2, len(path.parts))]
        if any(os.path.exists(self._root / end) for end in ends):
            return ""
        for end, other in itertools.product(ends, self._others):
            for number in self._number.finditer(end):
                for digits in (str(other), str(other).zfill(len(number[0]))):
                    name = end[:number.start()] + digits + end[number.end():]
                    if os.path.exists(self._root / name):
                        return name
        return ""

    def _is_own(self, path: Path, file: Saved) -> bool:
        """Tells a rank's own state from an export, which rank 0 writes, or all under one name."""
        if not self._rank:
            return OPTIMIZER in file.kinds - self.kinds_inside
        if re.search(rf"(rank|shard|part|_)[_=-]0*{self._rank}(?!\d)|rank0*{self._rank}(?!\d)",
                     "/".join(path.parts[-3:])):
            return True
        if not re.search(rf"(^|[_.-])0*{self._rank}[_.-]", path.name):
            return False
        self._numbered_steps.add(file.step)     # once, the number may be that of an epoch
        return len(self._numbered_steps) > 1

    def _files_inside(self) -> Iterator[tuple[str, int]]:
        for folder, _, files in os.walk(self._root):
            for name in files:
                with contextlib.suppress(OSError):
                    path = Path(folder, name)
                    yield str(path.relative_to(self._root)), path.lstat().st_size
