"""All that travels to a machine over SSH, as it is on this machine now."""
from __future__ import annotations

import hashlib
import os
import shutil
import socket
from dataclasses import dataclass
from pathlib import Path

from ..torchrun.version import pinned
from . import packages, selection
from .binaries import Kit, find_tool, library_of, viaduct_kit
from .errors import Failed
from .records import Given, Start

INSTALL = {"ssh": "apt-get install openssh-client", "rsync": "apt-get install rsync",
           "patchelf": "pip install patchelf", "uv": "pip install uv",
           "age": "apt-get install age", "rclone": "install rclone 1.62 or newer"}


@dataclass(frozen=True)
class File:
    folder: Path        # on this machine
    name: str           # below that folder, and below its counterpart
    size_bytes: int
    modified_s: int

    @staticmethod
    def at(folder: Path, name: str) -> File:
        try:
            found = os.stat(os.path.join(folder, name))
        except OSError as why:
            raise Failed(f"cannot read {folder / name}: {why.strerror}") from None
        return File(folder, name, found.st_size, int(found.st_mtime))


def _digest(text: str) -> str:
    return hashlib.sha256(os.fsencode(text)).hexdigest()[:16]


def _sent_along(start: Start) -> list[str]:
    return ["age"] * bool(start.key) + ["rclone"] * (start.has_hub and start.has_store)


def find_tools(start: Start, given: Given) -> dict[str, Path]:
    needed = ["ssh", "rsync", "patchelf", *["uv"] * (not given.setup), *_sent_along(start)]
    tools = {name: path for name in needed if (path := find_tool(name))}
    if missing := [name for name in needed if name not in tools]:
        raise Failed(f"your own machine lacks {', '.join(missing)}; "
                     f"{'; '.join(INSTALL[name] for name in missing)}")
    return tools


def _frozen(files: list[File], snapshot: Path) -> list[File]:
    """The ranks import the text of their version, so a later machine must not get an edit."""
    imported = f"{pinned.folder_of('.')}/{pinned.IMPORTED}"
    if not snapshot.exists():
        shutil.rmtree(snapshot.parent, ignore_errors=True)
        draft = snapshot.with_name("draft")
        draft.mkdir(parents=True)
        for file in files:
            (draft / file.name).parent.mkdir(parents=True, exist_ok=True)
            real = os.path.realpath(file.folder / file.name)
            shutil.copy2(imported + real if os.path.isfile(imported + real) else real,
                         draft / file.name)
        draft.rename(snapshot)
    return [File.at(snapshot, str(path.relative_to(snapshot)))
            for path in sorted(snapshot.rglob("*")) if path.is_file()]


class Cargo:
    """Each `part` is a folder on the machine whose name follows from its content."""

    def __init__(self, program: Path, start: Start, given: Given,
                 snapshot: Path | None = None) -> None:
        """snapshot: a folder that keeps the user's own packages for this start."""
        tools = find_tools(start, given)
        working_folder = Path(start.folder).resolve()
        self.rsync = Kit("rsync", {"bin/rsync": tools["rsync"]})
        self.viaduct = viaduct_kit(program, {name: tools[name] for name in _sent_along(start)})
        self.uv = None if given.setup else Kit("uv", {"bin/uv": tools["uv"]})
        found = packages.take_inventory(start, with_installed=not given.setup)
        self.packages, self.python, self.cuda = found.installed, found.version, found.torch_cuda
        listed = [(p.name, p.version, p.digest) for _, p in sorted(self.packages.items())]
        self.environment = None if given.setup else \
            f"environments/python{self.python}-{_digest(repr(listed))}"
        # Each run gets hard links to these, so the next run of a project finds them there.
        self.cache = f"projects/{_digest(f'{socket.gethostname()} {working_folder}')}"
        self.inputs = [File.at(Path(start.folder), name)
                       for name in dict.fromkeys(selection.input_names(start))]
        chosen = selection.own_files(start, found.own, library_of(program))
        self.withheld = [name for name in found.own if name not in chosen]
        own = [File.at(folder, name) for name, folder in chosen.items()]
        self.own = _frozen(own, snapshot) if snapshot else own

    @property
    def files(self) -> dict[str, list[File]]:
        """By the folder on the machine."""
        return {f"{self.cache}/inputs": self.inputs, f"{self.cache}/packages": self.own}

    @property
    def parts(self) -> dict[str, int]:
        """With their sizes in bytes."""
        found = {kit.part: kit.size_bytes for kit in (self.rsync, self.viaduct, self.uv) if kit}
        if self.environment:
            found[self.environment] = sum(each.size_bytes for each in self.packages.values())
        return found
