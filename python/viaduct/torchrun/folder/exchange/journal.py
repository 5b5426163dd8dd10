"""Keeps what a site's ranks and first parent know of the folder, in files that outlast a kill.

They are in RUN/state/folder/SITE, which the site's nodes share. Each start has a folder there.
"""
from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import struct
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from ..files import cached, disk, entries, stored
from ..saves import cuts

MARKS_KEPT = 32
BATCHES, CONTENTS = "batches", "contents"       # the files with rows
# A rank's counter: its moment and a zero, then the function and the beginning of some jobs.
_PAIR, COUNTER_BYTES = struct.Struct("<qq"), 256
OPEN = "a file is open for writing"     # a rank's doubt
CLAIMS_BYTES_MAX = 1 << 27
CLAIMS = "written"      # a folder with the paths that a site has written or got, in all starts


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


class Count(NamedTuple):
    """Says how far a rank has come."""

    moment: int     # the last one for which its marks hold
    running: Sequence[Sequence[int]] = ()   # see savers.py

    def encode(self) -> bytes:
        pairs = (_PAIR.pack(*each) for each in ((self.moment, 0), *self.running))
        return b"".join(pairs).ljust(COUNTER_BYTES, b"\0")

    @classmethod
    def decode(cls, data: bytes) -> Count:
        first, *rest = _PAIR.iter_unpack(data[:COUNTER_BYTES].ljust(COUNTER_BYTES, b"\0"))
        return cls(first[0], [each for each in rest if each[0]])


def home_of(site: str) -> Path:
    return Path(os.environ["VIADUCT_RUN"], "state", "folder", site).absolute()


@disk.again_if_stale
def _read(path: Path) -> bytes:
    return path.read_bytes()


def load(path: Path, default: Any = None, is_refreshed: bool = False) -> Any:
    """Reads a file that another node may have written. is_refreshed: its folder was just now."""
    if not is_refreshed:
        cached.refresh(path.parent)
    try:
        return entries.loads(_read(path))
    except (FileNotFoundError, entries.Malformed):      # a crash of the machine may empty it
        return default


def store(path: Path, value: object) -> None:
    made = path.with_name(f".{secrets.token_hex(8)}")
    with disk.naming(path):
        made.write_text(json.dumps(value))
    made.replace(path)


def claimed() -> set[str]:
    """Returns what the sites of this run directory have had in the folder, with its folders."""
    paths: set[str] = set()
    for home in home_of("any").parent.glob("*"):
        cached.refresh(home / CLAIMS)
        for file in (home / CLAIMS).glob("*"):
            with contextlib.suppress(OSError), open(file, "rb") as rows:
                paths.update(map(os.fsdecode, rows.read(CLAIMS_BYTES_MAX).split(b"\0")[:-1]))
    return {each for path in filter(entries.is_path, paths)
            for each in (path, *entries.ancestors(path))}


def has_had(root: Path, paths: Iterable[str]) -> bool:
    return not claimed().isdisjoint(os.path.relpath(os.path.realpath(each), root) for each in paths)


class Journal:
    def __init__(self, home: Path, start: Start) -> None:
        self.start, self.root = start, Path(start.root)
        self.folder = home / f"start-{start.number}"
        self._claimed: set[str] = set()
        self._seen: list[Any] = []      # what the last call of spans() has read, by rank
        self._counts: list[Count] = []
        self._read_bytes = dict.fromkeys(start.ranks, 0)    # of the notes of each rank's savers

    @classmethod
    def latest(cls, home: Path) -> Journal | None:
        fields = load(home / "latest")
        return cls(home, Start(*fields)) if fields else None

    @staticmethod
    def has_begun(home: Path) -> bool:
        """Returns whether a program of this run may have written into the site's folder."""
        cached.refresh(home)
        return (home / "latest").exists()

    def begin(self, logs: Iterable[str]) -> None:
        (self.folder / "logs").mkdir(parents=True, exist_ok=True)
        self.add_logs(logs)
        store(self.folder.parent / "latest", self.start)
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
                for path in load(file, [], is_refreshed=True)}

    def add_logs(self, paths: Iterable[str]) -> None:
        if new := sorted(paths):
            store(self.folder / "logs" / entries.hash_of(new), new)

    # ---- what the ranks have seen ----
    def counter(self, rank: int) -> Path:
        """Returns the file with the rank's Count."""
        return self.folder / f"step-{rank}"

    def set_marks(self, rank: int, marks: list[tuple[int, str]], doubt: str = "",
                  saves: int = 0) -> None:
        """Stores a rank's marks. doubt: why its last step is no cut. saves: its finished ones."""
        store(self.folder / f"marks-{rank}", [marks, doubt, saves])

    def mark_end(self, batch: int) -> None:
        """Makes the state after that batch a cut, in the name of ranks that have ended."""
        for rank in self.start.ranks:
            with open(os.open(self.counter(rank), os.O_RDWR | os.O_CREAT, 0o600), "r+b") as file:
                last = Count.decode(file.read()).moment
                marks = load(self.folder / f"marks-{rank}", [[]])[0]
                self.set_marks(rank, [*(mark for mark in marks if mark[0] <= last), (last + 1, ""),
                                      (cuts.LAST_MOMENT, str(batch))])
                os.pwrite(file.fileno(), cuts.LAST_MOMENT.to_bytes(8, "little"), 0)

    def spans(self) -> list[cuts.Span]:
        """Returns the spans on which the site's ranks agree."""
        cached.refresh(self.folder)
        try:    # a rank writes its counter last, so the marks must be read later
            self._counts = [Count.decode(_read(self.counter(rank))) for rank in self.start.ranks]
        except FileNotFoundError:
            return []
        cached.refresh(self.folder)
        seen = self._seen = [load(self.folder / f"marks-{rank}", [[], "", 0], is_refreshed=True)
                             for rank in self.start.ranks]
        return cuts.agreed([cuts.spans_of(row[0], count.moment)
                            for row, count in zip(seen, self._counts)])

    def add_savers(self, rank: int, notes: Iterable[object]) -> None:
        self.append(f"savers-{rank}", notes)

    def savers(self) -> tuple[list[Any], list[Sequence[int]]]:
        """Returns the site's part of Savers.add(), with the notes since the last call.

        It follows spans().
        """
        notes = []
        for rank, offset in self._read_bytes.items():
            with contextlib.suppress(FileNotFoundError, entries.Malformed):
                with open(self.folder / f"savers-{rank}", "rb") as file:
                    file.seek(offset)
                    for line in (each for each in file if each.endswith(b"\n")):
                        notes.append(entries.loads(line))
                        self._read_bytes[rank] += len(line)
        return notes, [each for count in self._counts for each in count.running]

    def set_rest(self, rank: int, rest: tuple[int, int]) -> None:
        """Stores a rank's rest: its moment, and a batch that it has outlived."""
        store(self.folder / f"rest-{rank}", rest)

    def rests(self) -> list[Any]:
        """Returns the site's part of repeats.resting(). It follows spans()."""
        return [load(self.folder / f"rest-{rank}", is_refreshed=True) for rank in self.start.ranks]

    def doubt(self) -> tuple[str, int]:
        """Returns a rank's doubt, and the most saves of any rank, as spans() has seen them."""
        seen = self._seen
        return max((row[1] for row in seen), default=""), max((row[2] for row in seen), default=0)

    def claim(self, paths: Iterable[str]) -> None:
        """Notes paths that a rank has written, or that have come from other sites."""
        if not (new := set(paths) - self._claimed):
            return
        self._claimed |= new
        with contextlib.suppress(OSError):      # a full disk shows in another place
            (folder := self.folder.with_name(CLAIMS)).mkdir(exist_ok=True)
            with open(folder / "paths", "ab") as file:
                file.write(b"".join(os.fsencode(path) + b"\0" for path in new))

    # ---- NaN in the weights ----
    def set_checks(self, rank: int, turns: list[tuple[int, bool]], awaited: int) -> None:
        """Stores from which steps the weights had NaN, or none. awaited: an open check's step."""
        store(self.folder / f"weights-{rank}", [turns, awaited])

    def checks(self, step: int) -> tuple[int | None, bool]:
        """Returns since when the weights of that step have NaN, and whether a check is open."""
        cached.refresh(self.folder)
        steps, is_open = [], False
        for file in self.folder.glob("weights-*"):
            turns, awaited = load(file, [[], 0], is_refreshed=True)
            steps += [at for at, has_nan in [each for each in turns if each[0] <= step][-1:]
                      if has_nan]
            is_open |= 0 < awaited <= step
        return min(steps, default=None), is_open

    # ---- ranks that see a new save wait for as long as the hold stays the same ----
    def hold(self) -> str:
        return str(load(self.folder / "hold", ""))

    def renew_hold(self) -> None:
        store(self.folder / "hold", secrets.token_hex(8))

    def end_hold(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            (self.folder / "hold").unlink()

    # ---- state of Viaduct's own that belongs to a save ----
    def records(self) -> list[Path]:
        """Lists the newest record of each rank. A rank writes it only after a change."""
        cached.refresh(self.folder)
        return sorted(self.folder.glob(f"{stored.RECORD}*"))

    def set_record(self, rank: int, data: bytes) -> None:
        made = stored.write_file(self.folder / f".record-{rank}", [data])
        made.replace(made.with_name(made.name[1:]))

    def extras(self) -> list[tuple[int, int, str, Path]]:
        """Lists the step, moment, name and file of each extra state, the oldest first."""
        return sorted((int(words[1]), int(words[2]), words[3], path)
                      for path in self.folder.glob("extra.*") if (words := path.name.split(".")))
