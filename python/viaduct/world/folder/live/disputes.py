"""Judges the paths that several sites have written side by side, once a call has followed."""
from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from ..contents.catalog import COPY, keys_of
from ..files import names, union
from ..files.entries import DIR
from ..files.union import Versions
from .parts import Parts

TOLD_MAX = 8


class Disputes:
    def __init__(self, parts: Parts) -> None:
        self._parts, self._catalog = parts, parts.supply.catalog
        self._paths: set[str] = set()
        self._told: set[str] = set()    # paths without their digits
        self.open: list[tuple[str, Versions]] = []      # their hashes are not known yet

    def note(self, paths: Iterable[str]) -> None:
        claims = self._parts.replica.ledger.claims
        self._paths.update(path for path in paths if len(claims.get(path, ())) > 1)

    def at_call(self) -> None:
        """The program may read these files now, so their verdict counts even if they change."""
        paths, self._paths = self._paths, set()
        for path in sorted(paths):
            if len(versions := self._parts.replica.ledger.claims.get(path, {})) > 1:
                self._catalog.need(keys_of(versions.values()), COPY, 1)
                self.open.append((path, versions))
        self.judge()

    def judge(self) -> None:
        """Raises Conflict if two sites have saved different state in one step."""
        self.open = [each for each in self.open if not self._is_judged(*each)]

    def untold(self) -> Iterator[str]:
        """Takes the differing paths, and yields those that need a notice: one of each series."""
        paths, self._parts.differing = self._parts.differing, set()
        for path in sorted(paths):
            series = re.sub(r"\d", "", path)
            if not (names.is_diagnostic(path) or series in self._told
                    or len(self._told) == TOLD_MAX):
                self._told.add(series)
                yield path

    def _is_judged(self, path: str, versions: Versions) -> bool:
        hashed = {tag: self._catalog.hashed(entry) for tag, entry in versions.items()
                  if not (entry.has_bytes and self._catalog.is_lost(entry.key))}
        found = list(hashed.values())
        if len({each.size_bytes for each in found}) == 1 and any(
                each.has_bytes and not each.content for each in found):
            return False
        if not all(each.equals(found[0]) for each in found):
            # With local steps, one site may be a save ahead.
            if len({each.step for each in found}) == 1 or DIR in {each.kind for each in found}:
                union.check(path, hashed, self._parts.supply.sites.names)
            # With Hydra, each rank writes its settings at the start. Any disk keeps one version.
            if not names.is_description(path) or any(each.step for each in found):
                self._parts.differing.add(path)
        self._catalog.need(keys_of(versions.values()), COPY, -1)
        return True
