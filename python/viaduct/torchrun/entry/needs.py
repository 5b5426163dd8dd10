"""What a program needs inside a container, and the options that give it. No torch.

A folder counts as present only if it is the same one as outside. So an empty folder of that name,
which would vanish with the container, does not.
"""
from __future__ import annotations

import json
import os
import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from ... import library
from ...common.messages import place
from .. import channel
from ..folder.live import board
from . import preload

PACKAGE = Path(__file__).resolve().parents[2]
VARIABLES_FILE = Path(__file__).resolve().with_name("apptainer.env")
BIND, VARIABLES, PWD, NETWORK = "--bind", "--env-file", "--pwd", "--net"
_CODE = "Viaduct's code"
_REQUIRED = (place.VARIABLE, channel.VARIABLE, board.VARIABLE, board.PATHS, "VIADUCT_RUN",
             "VIADUCT_SITE", "VIADUCT_LOOP")


class Lack(NamedTuple):
    what: str       # for the user
    option: str
    value: str = ""


class Need(NamedTuple):
    """A file or folder that must have the same path inside."""

    what: str
    path: str
    mount: str      # a folder that contains it, and whose path stays the same in the next run
    identity: Sequence[int] = ()    # of what is written; for code, any file of that name will do

    def lack(self) -> Lack:
        return Lack(self.what, BIND, self.mount)

    def is_met(self, root: str = "") -> bool:
        """Returns whether the container has it. root: its files, for a process outside of it."""
        if not self.identity:
            return os.path.exists(root + self.path)
        return identity_of(root + self.path) == list(self.identity)


NO_VARIABLES = Lack("Viaduct's variables", VARIABLES, str(VARIABLES_FILE))
NO_NETWORK = Lack("the node's network", NETWORK)


def identity_of(path: str) -> list[int]:
    """Returns the device, the inode and whether the mount is read-only; or nothing."""
    try:
        status = os.stat(path)
        return [status.st_dev, status.st_ino, os.statvfs(path).f_flag & os.ST_RDONLY]
    except OSError:
        return []


def _above(path: str) -> str:
    """Returns the parent folder, unless that is the root."""
    return path if (parent := os.path.dirname(path)) == "/" else parent


def _written(what: str, given: str, levels: int = 1) -> Iterable[Need]:
    """Gives the needs of a folder by its path, and by what a link in that path leads to."""
    for path in dict.fromkeys([os.path.abspath(given), os.path.realpath(given)]):
        mount = path
        for _ in range(levels):
            mount = _above(mount)
        while not os.path.exists(path):     # the program will make it
            path = os.path.dirname(path)
        yield Need(what, path, min(path, mount, key=len), identity_of(path))


def of_program(environ: Mapping[str, str], saves: str | None) -> list[Need]:
    """Lists what the program with these variables uses. saves: checkpoint.folder."""
    found = [*_written("checkpoint.folder", saves)] if saves else []
    found += _written("the run directory", environ["VIADUCT_RUN"])
    found += _written("TMPDIR", environ[channel.VARIABLE])
    told = json.loads(json.loads(environ[place.VARIABLE])["servers"])
    files = [told["node_key"], *(each["address"].removeprefix("unix:") for each in told["servers"])]
    for folder in {os.path.dirname(path) for path in files if path.startswith("/")}:
        found += _written("the run's sockets", folder)
    found.append(Need(_CODE, __file__, str(PACKAGE.parent)))
    return found + [Need(_CODE, path, os.path.dirname(os.path.normpath(path)))
                    for path in (library.places()[0], str(preload.library()))
                    if os.path.isabs(path)]


def required_variables(environ: Mapping[str, str]) -> list[str]:
    return [name for name in _REQUIRED if name in environ]


def no_working_folder(path: str) -> list[Lack]:
    return [Lack("the working folder", BIND, path), Lack("the working folder", PWD, path)]


def _outermost(paths: Collection[str]) -> list[str]:
    return sorted(path for path in paths if _folders_above(path).isdisjoint(paths))


def _folders_above(path: str) -> set[str]:
    return set(map(str, Path(path).parents))


def names(lacks: Iterable[Lack]) -> str:
    *first, last = dict.fromkeys(lack.what for lack in lacks)
    return f"{', '.join(first)} and {last}" if first else last


def remedy(lacks: Collection[Lack]) -> str:
    """Returns the sentence with Apptainer's options. Other tools have similar ones."""
    words: list[str] = []
    for option in BIND, PWD, VARIABLES:
        if values := {lack.value for lack in lacks if lack.option == option}:
            words += option, ",".join(_outermost(values))
    steps = [f"add `{shlex.join(words)}`"] * bool(words)
    steps += [f"leave out `{NETWORK}`"] * (NO_NETWORK in lacks)
    return f"With Apptainer, {' and '.join(steps)}"


def refusal(lacks: Collection[Lack]) -> str:
    return f"the program's container lacks {names(lacks)}. {remedy(lacks)}"
