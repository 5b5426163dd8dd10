"""The files of RUN/state/machines, which docs/manual/file-formats.md describes.

run/launchers/machines_orders.c writes what is wanted. The relay writes all others.
"""
from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import secrets
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ..common import fresh

FORMAT = 1


@dataclass(frozen=True)
class Given:
    """What the user has said of one site."""

    id: str
    hosts: list[str]
    folder: str
    setup: str | None
    leave_when: str | None
    start: str | None
    release: str | None
    idle_s: int
    patience_s: int
    replacements: int


@dataclass(frozen=True)
class Start:
    """One start of the run. Its paths are the user's."""

    id: str
    name: str
    is_queued: bool
    python: str | None          # of the ranks
    python_path: str
    sites: dict[str, dict[str, Any]]
    folder: str
    saves: str | None
    inputs: list[str]
    local: list[str]
    key: str | None
    old_keys: list[str]
    gateway: str | None
    has_hub: bool
    has_store: bool
    grace_s: int


@dataclass
class Machine:
    """The hosts of a site. If it has a release command, it is on disk from before its start until
    after its release."""

    name: str
    site: str
    folder: str                     # of Viaduct, on the machine
    directory: str                  # in which the user's commands run
    hosts: list[str] = field(default_factory=list)      # empty until the start has printed them
    start: str | None = None
    release: str | None = None
    began_unix_s: int = field(default_factory=lambda: int(time.time()))
    run_folder: str | None = None   # on the machine
    rsync: str = "rsync"            # likewise
    prepared_for: str = ""          # the ID of a start
    has_answered: bool = False
    has_joined: bool = False        # so it may have files that nobody else has
    is_leaving: bool = False        # the run will not use it again
    is_fetched: bool = False
    last_step: int | None = None    # of the newest save that it may have, once it is lost
    kept_because: str | None = None


def sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


class Records:
    """Paths count from the run directory, which is the relay's working folder. So they stay right
    when the user moves the run."""

    def __init__(self) -> None:
        self.folder = Path("state/machines")
        self.id = ""

    def read(self, name: str) -> str | None:
        try:
            return fresh.read_text(self.folder / name)
        except FileNotFoundError:
            return None

    def write(self, name: str, text: str) -> None:
        """Is on the disk when it returns. Does nothing once the user has deleted the run."""
        if self.is_deleted():
            return
        draft = self.folder / f".{name}.{secrets.token_hex(4)}"
        try:
            draft.write_text(text, errors="replace")
            sync(draft)
            draft.replace(self.folder / name)
        finally:
            draft.unlink(missing_ok=True)
        sync(self.folder)

    def note(self, name: str, text: str) -> None:
        """For what may be lost. A full disk must not prevent a release."""
        with contextlib.suppress(OSError):
            self.write(name, text)

    def remove(self, *patterns: str) -> None:
        for pattern in patterns:
            for path in self.folder.glob(pattern):
                path.unlink(missing_ok=True)

    def is_deleted(self) -> bool:
        """On NFS, the folder outlasts that for as long as the relay has its lock open."""
        return bool(self.id) and self.read("id") is None

    def take_over(self) -> None:
        """Finds the ID of this run's machines. A copy of a run must not touch its original's."""
        here, stored = os.getcwd(), self.read("id")
        found, _, home = (stored or "").partition(" ")
        other = Path(home) / self.folder / "id"
        if not stored or (home != here and other.exists() and not os.path.samefile(home, here)
                          and fresh.read_text(other).startswith(found)):
            self.remove("*.rented", "*.since", "*.tally", "*.failed", "*.state")
            found = secrets.token_hex(4)
        if stored != f"{found} {here}":
            self.write("id", f"{found} {here}")
        self.id = found

    def _order(self, name: str) -> dict[str, Any] | None:
        text = self.read(name)
        whole = json.loads(text) if text else None
        return {"id": whole["id"], **whole["content"]} if whole else None

    def start(self) -> Start | None:
        found = self._order("start.json")
        return Start(**found) if found else None

    def given(self, site: str) -> Given | None:
        found = self._order(f"{site}.given")
        return Given(**found) if found else None

    # ---- machines ----
    def rented(self) -> list[Machine]:
        found = [json.loads(fresh.read_text(path)) for path in sorted(self.folder.glob("*.rented"))]
        return [Machine(**{key: value for key, value in each.items() if key != "format"})
                for each in found]

    def store(self, machine: Machine, may_fail: bool = True) -> None:
        """may_fail: after a crash, the earlier record would only lead to more caution."""
        if machine.release:
            (self.note if may_fail else self.write)(
                f"{machine.name}.rented",
                json.dumps({"format": FORMAT, **dataclasses.asdict(machine)}, indent=1))

    def forget(self, machine: Machine) -> None:
        self.remove(f"{machine.name}.rented", f"{machine.name}.start*",
                    f"{machine.name}.known_hosts*")

    # ---- the time for which a site has had a machine ----
    def begin_holding(self, site: str, unix_s: int) -> None:
        if self.read(f"{site}.since") is None:
            self.note(f"{site}.since", f"{unix_s}\n")

    def end_holding(self, site: str) -> None:
        if since := self.read(f"{site}.since"):
            earlier = self.read(f"{site}.held") or ""
            self.note(f"{site}.held", f"{earlier}{since.strip()} {int(time.time())}\n")
            self.remove(f"{site}.since")


@dataclass
class Tally:
    """What has become of a site since the user last gave it."""

    given: str = ""
    losses: int = 0
    is_drained: bool = False
    reached: list[str] = field(default_factory=list)        # hosts that have ever answered

    def begin_again(self, given: str) -> None:
        self.given, self.losses, self.is_drained = given, 0, False

    @staticmethod
    def load(records: Records, site: str) -> Tally:
        return Tally(**json.loads(records.read(f"{site}.tally") or "{}"))

    def store(self, records: Records, site: str) -> None:
        records.note(f"{site}.tally", json.dumps(dataclasses.asdict(self)))
