"""Judges the paths that several sites have written side by side, once a call has followed."""
from __future__ import annotations

import re
from collections.abc import Iterable

from ....common.native.link import Link
from ..contents.catalog import COPY, keys_of
from ..files import names, union
from ..files.entries import DIR
from ..files.union import Versions
from . import ways
from .doubts import Doubts
from .parts import Parts

TOLD_MAX = 8
STOP = "folder_conflict"
DIFFERS = ("ranks at several sites write {path} in checkpoint.folder, and it does not get what all "
           "have written. If the program reads it, put the rank into its name.")
READ = ("the program reads {path} in checkpoint.folder, but ranks at several sites have written "
        "different versions of it. Each version is at its site, in that folder or in the set-aside "
        "folder. Let one rank write that file, or put the rank into its name")
LINKED = ("ranks at several sites write or link {path} in checkpoint.folder, or a hard link of it. "
          "Viaduct can join their changes only in a log with one name. Replace that hard link by a "
          "symbolic link or a copy, both in the program and in the folder")


class Disputes:
    def __init__(self, parts: Parts, link: Link, doubts: Doubts) -> None:
        self._parts, self._catalog = parts, parts.supply.catalog
        self._link, self._doubts = link, doubts
        self._paths: set[str] = set()
        self._told: set[str] = set()    # paths without their digits
        self.open: list[tuple[str, Versions]] = []      # their hashes are not known yet

    def note(self, paths: Iterable[str]) -> None:
        claims = self._parts.replica.ledger.claims
        for path in paths:
            if len(versions := claims.get(path, {})) > 1:
                self._paths.add(path)
                # A created file may be a cache's lock, which is gone before the next call.
                if self._parts.ways.conflict(path, versions) == ways.LOCKED:
                    self._parts.conflicts[path] = ways.LOCKED

    def at_call(self) -> None:
        """Judges the paths. The program may read them now, so a verdict counts after a change."""
        paths, self._paths = self._paths, set()
        for path in sorted(paths):
            if len(versions := self._parts.replica.ledger.claims.get(path, {})) > 1:
                if text := self._parts.ways.conflict(path, versions):
                    self._parts.conflicts[path] = text
                    continue
                self._catalog.need(keys_of(versions.values()), COPY, 1)
                self.open.append((path, versions))
        self.judge()

    def judge(self) -> None:
        """Raises Conflict if two sites have saved different state in one step."""
        self.open = [each for each in self.open if not self._is_judged(*each)]

    def tell(self, has_ended: bool) -> None:
        """Stops the run at a conflict, and names one of each series of differing paths."""
        parts, step = self._parts, self._parts.journal.start.step
        conflicts, parts.conflicts = parts.conflicts, {}
        paths, parts.differing = parts.differing, set()
        # A log with several names travels whole, so one site's version would replace the other's.
        conflicts = dict.fromkeys(filter(parts.links_of_log, paths), LINKED) | conflicts
        if conflicts and STOP not in self._told:
            self._told.add(STOP)
            self._link.notice(STOP, step, conflicts[min(conflicts)].format(path=min(conflicts)))
        for path in () if has_ended else sorted(paths):
            series = re.sub(r"\d", "", path)
            if not (names.is_diagnostic(path) or series in self._told
                    or len(self._told) >= TOLD_MAX):
                self._told.add(series)
                self._link.notice("folder_differs", step, DIFFERS.format(path=path))

    def _is_judged(self, path: str, versions: Versions) -> bool:
        hashed = {tag: self._catalog.hashed(entry) for tag, entry in versions.items()
                  if not (entry.has_bytes and self._catalog.is_lost(entry.key))}
        found, shown = list(hashed.values()), self._parts.mirror.get(path)
        if len({each.size_bytes for each in found}) == 1 and any(
                each.has_bytes and not each.content for each in found):
            return False
        if not all(each.equals(found[0]) for each in found):
            # With local steps, one site may be a save ahead.
            if len({each.step for each in found}) == 1 or DIR in {each.kind for each in found}:
                union.check(path, hashed, self._parts.supply.sites.names)
            # With Hydra, each rank writes its settings at the start. Any disk keeps one version.
            if not names.is_description(path) or any(
                    each.step > self._parts.journal.start.step for each in found):
                self._parts.differing.add(path)
                # The Trainers of several nodes write whole states that differ only in their times.
                if self._parts.replica.ledger.claims.get(path) == versions and not (
                        names.is_diagnostic(path) or path.endswith("trainer_state.json")):
                    self._doubts.add(path, READ.format(path=path))
        elif (len(found) > 1 and shown.has_own_lines and shown.tag in versions
              and union.site_of(shown.tag) == self._parts.replica.site
              and self._parts.links_of_log(path)):
            self._parts.differing.add(path)     # one disk would have the equal lines twice
        self._catalog.need(keys_of(versions.values()), COPY, -1)
        return True
