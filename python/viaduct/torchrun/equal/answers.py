"""What a site's first parent answers about its own files. No digest or content leaves with that."""
from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from typing import Any, Callable

from .differences import Side
from .digests import Digests
from .disk import Disk
from .peers import Peers
from .places import IGNORED, existing

MISSED = ""     # as a digest: the site that asks has no such file


class Answers:
    def __init__(self, disk: Disk, peers: Peers, digests: Digests,
                 flush: Callable[[], None]) -> None:
        """Answers from that disk. flush: fetches the newest records from this site's ranks."""
        self._disk, self._peers, self._digests, self._flush = disk, peers, digests, flush
        self._reading = threading.Lock()    # several threads would only compete for the GIL
        self.spent_s = 0.0      # of a processor

    def side(self, path: str) -> Side:
        side, writer = self._disk.side(path)
        return side._replace(is_open=writer >= 0 and self._peers.call(writer, "is_open", path))

    def _find(self, paths: Sequence[str], module: str) -> list[str]:
        if module:
            return [path] if (path := self._disk.modules.get(module)) else []
        return existing(paths, self._disk.exists)

    def _is_equal(self, path: str, piece: int, digest: str) -> bool:
        """Returns whether the file has that digest. It is the usual case, with the fewest calls."""
        return bool(path) and self._disk.places.kind(path) != IGNORED and self._digests.of_file(
            self._disk.source(path), piece)[0] == digest

    def _is_same(self, path: str, piece: int, digest: str) -> bool:
        """Returns whether the file passes. Ignored ones do, so no site learns about them."""
        if self._disk.places.kind(path) == IGNORED:
            return True
        return digest != MISSED and self._digests.of_file(
            self._disk.source(path), piece)[0] in (digest, "")

    def check(self, questions: Sequence[Sequence[Any]]) -> tuple[list[int], list[tuple[int, Side]]]:
        """Returns the numbers of the files that this site lacks, and those that differ here.

        A question has the paths of Places.at(), a module's name or none, a piece, and its digest.
        """
        began_s, lacks, differs = time.thread_time(), [], []
        with self._reading:
            others = [(number, paths, module, piece, digest)
                      for number, (paths, module, piece, digest) in enumerate(questions)
                      if module or digest == MISSED or not self._is_equal(paths[0], piece, digest)]
        for number, paths, module, piece, digest in others:
            if not (found := self._find(paths, module)):
                lacks.append(number)
            elif not any(self._is_same(path, piece, digest) for path in found):
                differs.append((number, max(found, key=self._disk.reads.__contains__)))
        if differs:
            self._flush()
        sides = [(number, self.side(path)) for number, path in differs]
        self.spent_s += time.thread_time() - began_s
        return lacks, [(number, side) for number, side in sides if side.kind != IGNORED]
