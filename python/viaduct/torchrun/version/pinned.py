"""Copies the files of a version for one rank, which reads them in place of edited ones.

The program keeps its paths, so it finds its data beside its script. See reading.py. No torch.

A copy of the whole folder would move `__file__`, and with it the data and outputs of many programs.
The copy of a configuration file counts only while the user's file keeps its time and size, because
a tool that nobody watches may rewrite the file.
"""
from __future__ import annotations

import contextlib
import glob
import json
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from . import tools, written
from .reading import ALWAYS, STAMP, SWITCH, VARIABLE, read
from .written import stamp

IMPORTED = "imported"   # in a version's folder: see imported.py
RECEIVED_FILE = ".viaduct-received"     # jobs/travel/configuration_place.c
_BESIDE_SCRIPT, _ABOVE_SCRIPT, _IN_WORKING_FOLDER = 1, 2, 4     # jobs/travel/pack.h
_SHELLS = ("sh", "bash", "dash", "zsh")


class _File(NamedTuple):
    real: str
    content: bytes      # of the version
    differs: bool       # and the program has not written it
    is_setting: bool    # people change it, and the program probably does not
    is_tried: bool      # a failed `apply` has brought its change


def unpack(image: bytes) -> Iterator[tuple[str, int, bytes]]:
    """Yields the name, the flags and the content of each file (jobs/travel/pack.c)."""
    def number(at: int, size: int) -> int:
        return int.from_bytes(image[at:at + size], "little")

    at = 2 + number(0, 2)
    while at < len(image):
        flags = at + 2 + number(at, 2)
        end = flags + 5 + number(flags + 1, 4)
        yield os.fsdecode(image[at + 2:flags]), number(flags, 1), image[flags + 5:end]
        at = end


def _write(path: str, data: bytes) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o700), "wb") as file:
        file.write(data)


def is_a_setting(name: str, argv: Sequence[str]) -> bool:
    """Returns whether only people change such a file.

    Programs write their results and their progress as JSON, and must find those again.
    No mark tells who has changed a file of another kind, which worker.inputs has named.
    """
    if not name.endswith(written.SUFFIXES):
        return False
    return not name.endswith(".json") or "conf" in name or any(name in word for word in argv)


def _number(run: str) -> int:
    words = (read(f"{run}/state/version") or b"").split()      # lib/base/rundir/versions.c
    return int(words[0]) if words else 0


def folder_of(run: str) -> str:
    """Returns the folder of the current version. A joined site has no such folder."""
    return f"{run}/state/versions/{_number(run)}"


def mark_of(version: str, path: str) -> str:
    """Names the empty file beside a copy, which says that a rank of this site has imported it."""
    return f"{version}/{IMPORTED}{path}.at-{os.environ.get('VIADUCT_SITE', '')}"


def has_trained(run: str, path: str) -> bool:
    return bool(glob.glob(glob.escape(f"{folder_of(run)}/{IMPORTED}{path}") + ".at-*"))


def snapshot(version: str, argv: Sequence[str]) -> Iterator[tuple[str, bytes, bool]]:
    """Yields each file's path and content, and whether only people change such a file."""
    code = list(unpack(read(f"{version}/state/script") or b""))
    # The first file is the program. A wrapper of python3 may have put words before it.
    script = os.path.dirname(next(
        (word for word in argv if code and os.path.basename(word) == code[0][0]), argv[0]))
    for name, _, content in code:
        yield os.path.join(script, name), content, True
    for name, places, content in unpack(read(f"{version}/state/configuration") or b""):
        folder = (script if places & _BESIDE_SCRIPT else f"{script}/.."
                  if places & _ABOVE_SCRIPT else "")
        yield os.path.join(folder, name), content, is_a_setting(name, argv)


def received(run: str) -> Iterator[tuple[str, str]]:
    """Yields the name and the real path of each file that a joined site has got from the run."""
    for folder, prefix in (Path(run, "script"), ""), (Path(), "./"):
        with contextlib.suppress(OSError):
            for line in (folder / RECEIVED_FILE).read_text(errors="replace").splitlines():
                name = line.partition("  ")[2]
                yield prefix + name, os.path.realpath(folder / name)


def _files(run: str, argv: Sequence[str]) -> Iterator[tuple[str, bytes, bool]]:
    version = folder_of(run)
    yield from snapshot(version, argv)
    # A joined site may have an older checkout in its working folder: travel/configuration_place.c.
    for name, _, content in unpack(read(f"{run}/state/modules") or b""):
        yield name, content, True
    for folder, _, names in os.walk(top := f"{version}/{IMPORTED}"):
        for path in (f"{folder[len(top):]}/{name}" for name in names if name.endswith(".py")):
            # A missing module may lie on a local disk of another site.
            is_here = os.path.exists(path) or os.path.exists(mark_of(version, path))
            if is_here and (kept := read(top + path)) is not None:
                yield path, kept, True


def _survey(run: str, argv: Sequence[str], saves: str | None) -> Iterator[_File]:
    """Yields the version's files. saves: checkpoint.folder, whose files are the program's."""
    if os.environ.get(SWITCH) == "off":
        return
    own = os.path.join(os.path.realpath(saves), "") if saves else None
    if own and f"{os.getcwd()}/".startswith(own):
        own = None
    number, marks = _number(run), written.of_run(run)
    tried = {each[:2] for folder in glob.glob(f"{glob.escape(run)}/state/versions/[0-9]*")
             if (name := os.path.basename(folder)).isdecimal() and int(name) > number
             for each in snapshot(folder, argv)}
    for path, content, is_setting in _files(run, argv):
        real = os.path.realpath(path)
        if not (own and real.startswith(own)):
            now = read(real)
            differs = now != content and not marks.has(real)
            is_tried = differs and (path, now) in tried
            yield _File(real, content, differs, is_setting or is_tried, is_tried)


class Pins(NamedTuple):
    """The paths of copies, by the real paths of the user's files."""

    edited: dict[str, str]
    code: dict[str, str]        # Python imports these from the copy, also after a later edit
    own: written.Marks = written.Marks()    # the program reads what it has written from the disk


def pin(run: str, argv: Sequence[str], saves: str | None, folder: str) -> Pins:
    """Copies the version's code into `folder`, and its other files where the user's differ."""
    files = list(_survey(run, argv, saves))
    paths = sorted({each.real for each in files} | {real for _, real in received(run)})
    if not paths or os.environ.get(SWITCH) == "off":
        return Pins({}, {})
    pins = Pins({}, {}, written.of_run(run, paths))
    pins.own.watch(paths)
    for number, each in enumerate(each for each in files if each.is_setting):
        name, now = os.path.basename(each.real), stamp(each.real)
        copy = os.path.join(folder, f"pinned-{number}-{name}")
        if name.endswith(".py"):
            pins.code[each.real] = copy
        if each.differs:
            pins.edited[each.real] = copy
            _write(copy + STAMP, (ALWAYS if each.is_tried else now).encode())
        if each.differs or each.real in pins.code:
            _write(copy, each.content)
    return pins


def command(argv: Sequence[str], pins: Pins, folder: str) -> tuple[list[str], dict[str, str]]:
    """Returns the program's command, and the variables for reading.install()."""
    if not (pins.edited or pins.code or pins.own.folder):
        return list(argv), {}
    with open(path := os.path.join(folder, "pinned.json"), "w", encoding="ascii") as file:
        json.dump([pins.edited, pins.code, pins.own], file)
    os.makedirs(path + written.OPENED, exist_ok=True)
    variables = {VARIABLE: path, written.VARIABLE: pins.own.folder}
    if argv[0].endswith(".py"):
        return list(argv), variables
    tools.leave_to_shell(pins.own, folder)
    copy = pins.edited.get(os.path.realpath(argv[0]))
    first = os.fsdecode((read(copy) or b"").partition(b"\n")[0]) if copy else ""
    shell = first[2:].split() if first.startswith("#!") else []
    if copy and any(os.path.basename(word) in _SHELLS for word in shell):
        argv = [*shell, "-c", '. "$VIADUCT_PINNED_SCRIPT"', *argv]      # $0 stays
        return argv, {**variables, "VIADUCT_PINNED_SCRIPT": copy}
    return [copy or argv[0], *argv[1:]], variables
