"""Keeps what a site's ranks and first parent know of the folder, in files that outlast a kill.

They are in RUN/state/folder/SITE, which the site's nodes share. Each start has a folder there.
"""
from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

from . import cached, cuts, disk, entries

MARKS_KEPT = 32
BATCHES, CONTENTS = "batches", "contents"       # the files with rows


class Start(NamedTuple):
    number: int         # Place.start
    generation: int
    root: str
    sites: list[str]
    disks: list[int]    # for each site, the first one that sees the same folder
    ranks: list[int]    # of this site
    nodes: int
    step: int
    origin: str         # the id of the copy that was restored, if any
    resumed: str        # its path, if it holds a save
    boot: list[str]     # the host, and the id of its boot


def home_of(site: str) -> Path:
    return Path(os.environ["VIADUCT_RUN"], "state", "folder", site).absolute()


@disk.again_if_stale
def _read(path: Path) -> bytes:
    return path.read_bytes()


def _load(path: Path, default: Any = None, is_refreshed: bool = False) -> Any:
    """Reads a file that another node may have written. is_refreshed: its folder was just now."""
    if not is_refreshed:
        cached.refresh(path.parent)
    try:
        return entries.loads(_read(path))
    except (FileNotFoundError, entries.Malformed):      # a crash of the machine may empty it
        return default


def _store(path: Path, value: object) -> None:
    made = path.with_name(f".{secrets.token_hex(8)}")
    with disk.naming(path):
        made.write_text(json.dumps(value))
    made.replace(path)


class Journal:
    def __init__(self, home: Path, start: Start) -> None:
        self.start, self.root = start, Path(start.root)
        self.folder = home / f"start-{start.number}"

    @classmethod
    def latest(cls, home: Path) -> Journal | None:
        fields = _load(home / "latest")
        return cls(home, Start(*fields)) if fields else None

    @staticmethod
    def has_begun(home: Path) -> bool:
        """Returns whether a program of this run may have written into the site's folder."""
        cached.refresh(home)
        return (home / "latest").exists()

    def begin(self, logs: Iterable[str]) -> None:
        (self.folder / "logs").mkdir(parents=True, exist_ok=True)
        self.add_logs(logs)
        _store(self.folder.parent / "latest", self.start)
        for other in self.folder.parent.glob("start-*"):
            if other != self.folder:
                shutil.rmtree(other, ignore_errors=True)

    @property
    def is_shared(self) -> bool:
        """Returns whether another node may write into the folder."""
        return self.start.nodes > 1 or len(set(self.start.disks)) < len(self.start.disks)

    # ---- the changes, from which the next start can copy a save that has no copy yet ----
    def append(self, name: str, rows: Iterable[object]) -> None:
        with disk.naming(self.folder), open(self.folder / name, "a") as file:
            file.writelines(json.dumps(row) + "\n" for row in rows)

    def replace(self, name: str, rows: Iterable[object]) -> None:
        self.append(f".{name}", rows)
        (self.folder / f".{name}").replace(self.folder / name)

    def rows(self, name: str) -> list[Any]:
        """Returns what was appended, without a last row that a kill has cut short."""
        found = []
        cached.refresh(self.folder)
        with contextlib.suppress(FileNotFoundError, entries.Malformed):
            with open(self.folder / name, "rb") as file:
                for line in file:
                    found.append(entries.loads(line))
        return found

    def logs(self) -> set[str]:
        """Returns the files that have behaved like logs."""
        return {path for file in (self.folder / "logs").glob("[!.]*")
                for path in _load(file, [], is_refreshed=True)}

    def add_logs(self, paths: Iterable[str]) -> None:
        if new := sorted(paths):
            _store(self.folder / "logs" / entries.hash_of(new), new)

    # ---- what the ranks have seen ----
    def counter(self, rank: int) -> Path:
        """Returns the file with the last moment for which the rank's marks hold, as 8 bytes."""
        return self.folder / f"step-{rank}"

    def set_marks(self, rank: int, marks: list[tuple[int, str]], doubt: str) -> None:
        _store(self.folder / f"marks-{rank}", [marks, doubt])

    def mark_end(self, batch: int) -> None:
        """Makes the state after that batch a cut, in the name of ranks that have ended."""
        for rank in self.start.ranks:
            with open(os.open(self.counter(rank), os.O_RDWR | os.O_CREAT, 0o600), "r+b") as file:
                last = int.from_bytes(file.read(), "little")
                marks = _load(self.folder / f"marks-{rank}", [[]])[0]
                self.set_marks(rank, [*(mark for mark in marks if mark[0] <= last), (last + 1, ""),
                                      (cuts.LAST_MOMENT, str(batch))], "")
                os.pwrite(file.fileno(), cuts.LAST_MOMENT.to_bytes(8, "little"), 0)

    def spans(self) -> list[cuts.Span]:
        """Returns the spans on which the site's ranks agree."""
        cached.refresh(self.folder)
        try:    # a rank writes its counter last, so the marks must be read later
            counters = [_read(self.counter(rank)) for rank in self.start.ranks]
        except FileNotFoundError:
            return []
        cached.refresh(self.folder)
        return cuts.agreed([
            cuts.spans_of(_load(self.folder / f"marks-{rank}", [[]], is_refreshed=True)[0],
                          int.from_bytes(counted, "little"))
            for rank, counted in zip(self.start.ranks, counters)])

    def doubt(self) -> str:
        """Returns why a rank cannot tell whether a save is finished, or an empty text."""
        for rank in self.start.ranks:
            doubt = _load(self.folder / f"marks-{rank}", [[], "no step was seen"])[1]
            if doubt:
                return f"{doubt} at rank {rank}"
        return ""

    # ---- ranks that see a new save wait for as long as the hold stays the same ----
    def hold(self) -> str:
        return str(_load(self.folder / "hold", ""))

    def renew_hold(self) -> None:
        _store(self.folder / "hold", secrets.token_hex(8))

    def end_hold(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            (self.folder / "hold").unlink()

    # ---- state of Viaduct's own that belongs to a save ----
    def extras(self) -> list[tuple[int, int, str, Path]]:
        """Lists the step, moment, name and file of each extra state, the oldest first."""
        return sorted((int(words[1]), int(words[2]), words[3], path)
                      for path in self.folder.glob("extra.*") if (words := path.name.split(".")))
