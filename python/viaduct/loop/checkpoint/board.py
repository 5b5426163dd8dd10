"""How the writers of one checkpoint wait for each other: by small files in its hidden folder.

Their threads cannot use collectives, because the script's thread does.
"""
from __future__ import annotations

import contextlib
import errno
import json
import os
import time
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any

from ...common import fresh
from ...errors import ViaductError

POLL_S = 0.005, 0.25        # at first, and at most
FAILED, POSTED = "failed-", "posted-"


class Abandoned(ViaductError):
    """Another rank has failed, or the folder is gone."""


class Board:
    def __init__(self, folder: Path, rank: int) -> None:
        self._folder, self._rank = folder, rank

    def fail(self, why: object) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        (self._folder / f"{FAILED}{self._rank}").write_text(f"{why}\n")

    def check(self) -> set[str]:
        """The names in the folder. NFS caches a single file's absence for longer than a listing."""
        try:
            names = set(os.listdir(fresh.renewed(self._folder)))
            for name in sorted(name for name in names if name.startswith(FAILED)):
                text = (self._folder / name).read_text().strip() or "its files cannot be written"
                raise Abandoned(f"rank {name.removeprefix(FAILED)}: {text}")
        except OSError as why:
            if why.errno in (errno.ENOENT, errno.ESTALE) and self._is_gone():
                raise Abandoned(str(why)) from None
            raise
        return names

    def _is_gone(self) -> bool:
        return self._folder.name not in os.listdir(self._folder.parent)

    @contextlib.contextmanager
    def blaming(self) -> Iterator[None]:
        """A rank that fails removes files that others read. Its error replaces theirs."""
        try:
            yield
        except (OSError, ViaductError):
            self.check()
            raise

    def wait(self, names: Collection[str]) -> None:
        pause_s = POLL_S[0]
        while not self.check().issuperset(names):
            time.sleep(pause_s)
            pause_s = min(1.5 * pause_s, POLL_S[1])

    def post(self, topic: str, value: object) -> None:
        name = f"{POSTED}{topic}-{self._rank}"
        draft = self._folder / f".{name}"
        draft.write_text(json.dumps(value))
        draft.replace(self._folder / name)

    def collect(self, topic: str, ranks: Iterable[int]) -> list[Any]:
        """Waits for what these ranks post."""
        names = [f"{POSTED}{topic}-{rank}" for rank in ranks]
        self.wait(names)
        return [json.loads((self._folder / name).read_text()) for name in names]

    def clear(self) -> None:
        for path in self._folder.glob(f"{POSTED}*"):
            path.unlink()
