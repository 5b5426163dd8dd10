"""Finds a listed folder in which one site has only a part of another site's numbered files.

Files whose names differ only in their digits are a series. If each site has files of a series that
the other lacks, those are shards. Runs in the sites' first parents.
"""
from __future__ import annotations

import contextlib
import itertools
import os
import re
from collections.abc import Iterator, Sequence
from typing import Callable

from .digests import Digests
from .disk import Disk
from .places import INPUT, Roots, existing

SERIES_MAX = 20
Members = Sequence[Sequence[str]]   # the digests of all names, and of those that are inputs


def _series(name: str) -> str:
    return re.sub(r"\d+", "0", name)


def _is_part(some: Members, whole: Members) -> bool:
    names = set(some[0])
    return bool(names) and names.issubset(whole[0]) and not names.issuperset(whole[1])


class Folders:
    def __init__(self, disk: Disk, digests: Digests) -> None:
        self._disk, self._places, self._digest = disk, disk.places, digests.of_text

    def members(self, paths: Sequence[str], series: str) -> Members:
        """Returns the digests of the names of a series, and those of its inputs.

        paths: from Places.at(). series: a digest. A file that is new or written is no input.
        """
        found: list[str] = []
        for folder in existing(paths, os.path.isdir)[:1]:
            with contextlib.suppress(OSError):
                found = [f"{folder}/{name}" for name in os.listdir(folder)
                         if self._digest(_series(name)) == series
                         and self._places.kind(f"{folder}/{name}") == INPUT]
        inputs = [path for path in found
                  if not (self._disk.changed_ns(path) or path in self._disk.writes)]
        return [[self._digest(os.path.basename(path)) for path in each] for each in (found, inputs)]

    def incomplete(self, roots: Roots, ask: Callable[[Sequence[str], str], Members]
                   ) -> Iterator[tuple[list[int], str]]:
        """Yields the sizes of a series at rank 0's site and here, and a file that was read of it.

        roots: of rank 0's site. ask: calls members() there.
        """
        listed = {folder: is_relative for folder, is_relative in self._disk.listed.copy().items()
                  if not self._places.is_searched(folder)}
        examples: dict[tuple[str, str], str] = {}
        for path in list(self._disk.reads) if listed else ():
            folder, _, name = path.rpartition("/")
            if folder in listed and path not in self._disk.writes:
                examples.setdefault((folder, self._digest(_series(name))), path)
        for (folder, series), path in itertools.islice(
                (each for each in examples.items() if self._places.kind(each[1]) == INPUT),
                SERIES_MAX):
            own = self.members([folder, ""], series)
            other = ask(self._places.at(roots, folder, listed[folder]), series)
            if (_is_part(own, other) or _is_part(other, own)) and (
                    self._places.true_kind(path) == INPUT):
                yield [len(other[0]), len(own[0])], self._places.shown(path)
