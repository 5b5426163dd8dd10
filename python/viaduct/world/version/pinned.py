"""Lets a program read its version's files where the user has edited or deleted them since.

The program keeps its paths, so it finds its data beside its script. Nothing is patched while all
files are as the version has them. No torch.
"""
from __future__ import annotations

import contextlib
import functools
import glob
import importlib.util
import json
import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Callable

from ... import patches

VARIABLE = "VIADUCT_PINNED"     # a JSON file: the real path of each such file, and that of its copy
NOTICE = "files_edited"
IMPORTED = "imported"   # in a version's folder: see imported.py
_BESIDE_SCRIPT, _ABOVE_SCRIPT, _IN_WORKING_FOLDER = 1, 2, 4     # jobs/pack.h
_SHELLS = ("sh", "bash", "dash", "zsh")
_NAMED = 3
_STAMP = ".stamp"       # beside a copy: how the user's file was when the copy was made


# ---- in the parent ----
def unpack(image: bytes) -> Iterator[tuple[str, int, bytes]]:
    """Yields the name, the flags and the content of each file (jobs/pack.c)."""
    def number(at: int, size: int) -> int:
        return int.from_bytes(image[at:at + size], "little")

    at = 2 + number(0, 2)
    while at < len(image):
        flags = at + 2 + number(at, 2)
        end = flags + 5 + number(flags + 1, 4)
        yield os.fsdecode(image[at + 2:flags]), number(flags, 1), image[flags + 5:end]
        at = end


def _read(path: str) -> bytes | None:
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return file.read()
    return None


def _write(path: str, data: bytes) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o700), "wb") as file:
        file.write(data)


def _is_setting(name: str, argv: Sequence[str]) -> bool:
    """Programs write their results and their progress as JSON, and must find those again."""
    return not name.endswith(".json") or "conf" in name or any(name in word for word in argv)


def _number(run: str) -> int:
    words = (_read(f"{run}/state/version") or b"").split()      # base/versions.c
    return int(words[0]) if words else 0


def folder_of(run: str) -> str:
    """Of the current version. A joined site has no such folder."""
    return f"{run}/state/versions/{_number(run)}"


def mark_of(version: str, path: str) -> str:
    """An empty file beside the copy. It says that a rank of this site has imported that path."""
    return f"{version}/{IMPORTED}{path}.at-{os.environ.get('VIADUCT_SITE', '')}"


def has_trained(run: str, path: str) -> bool:
    return bool(glob.glob(glob.escape(f"{folder_of(run)}/{IMPORTED}{path}") + ".at-*"))


def snapshot(version: str, argv: Sequence[str]) -> Iterator[tuple[str, bytes, bool]]:
    """Yields each file's path and content, and whether only people change such a file."""
    code = list(unpack(_read(f"{version}/state/script") or b""))
    # The first file is the program. A wrapper of python3 may have put words before it.
    script = os.path.dirname(next(
        (word for word in argv if code and os.path.basename(word) == code[0][0]), argv[0]))
    for name, _, content in code:
        yield os.path.join(script, name), content, True
    for name, places, content in unpack(_read(f"{version}/state/configuration") or b""):
        folder = (script if places & _BESIDE_SCRIPT else f"{script}/.."
                  if places & _ABOVE_SCRIPT else "")
        yield os.path.join(folder, name), content, _is_setting(name, argv)


def _files(version: str, argv: Sequence[str]) -> Iterator[tuple[str, bytes, bool]]:
    yield from snapshot(version, argv)
    for folder, _, names in os.walk(top := f"{version}/{IMPORTED}"):
        for path in (f"{folder[len(top):]}/{name}" for name in names if name.endswith(".py")):
            # A missing module may lie on a local disk of another site.
            is_here = os.path.exists(path) or os.path.exists(mark_of(version, path))
            if is_here and (content := _read(top + path)) is not None:
                yield path, content, True


def _stamp(path: str) -> str:
    with contextlib.suppress(OSError):
        return f"{(status := os.stat(path)).st_mtime_ns} {status.st_size}"
    return "gone"


def _edits(run: str, argv: Sequence[str], saves: str | None) -> Iterator[tuple[str, bytes, bool]]:
    """Yields each file that differs from the version's: its real path, the version's content, and
    whether a person has probably changed it."""
    own = os.path.join(os.path.realpath(saves), "") if saves else None
    if own and f"{os.getcwd()}/".startswith(own):
        own = None
    number = _number(run)
    # What a failed `apply` has brought is an edit, whatever its name.
    tried = {each[:2] for folder in glob.glob(f"{glob.escape(run)}/state/versions/[0-9]*")
             if (name := os.path.basename(folder)).isdecimal() and int(name) > number
             for each in snapshot(folder, argv)}
    for path, content, is_setting in _files(folder_of(run), argv):
        real = os.path.realpath(path)
        if (now := _read(real)) != content and not (own and real.startswith(own)):
            yield real, content, is_setting or (path, now) in tried


def pin(run: str, argv: Sequence[str], saves: str | None, folder: str) -> dict[str, str]:
    """Copies the version's files that differ from the user's into `folder`.

    Returns the copies by the real paths. saves: checkpoint.folder, whose files are the program's.
    """
    copies: dict[str, str] = {}
    for real, content, is_edit in _edits(run, argv, saves):
        if is_edit:
            copies[real] = os.path.join(folder, f"pinned-{len(copies)}-{os.path.basename(real)}")
            _write(copies[real], content)
            _write(copies[real] + _STAMP, _stamp(real).encode())
    return copies


def command(argv: Sequence[str], copies: Mapping[str, str],
            folder: str) -> tuple[list[str], dict[str, str]]:
    """Returns the program's command, and the variables for install()."""
    if not copies:
        return list(argv), {}
    with open(path := os.path.join(folder, "pinned.json"), "w", encoding="ascii") as file:
        json.dump(copies, file)
    copy = None if argv[0].endswith(".py") else copies.get(os.path.realpath(argv[0]))
    first = os.fsdecode((_read(copy) or b"").partition(b"\n")[0]) if copy else ""
    shell = first[2:].split() if first.startswith("#!") else []
    if copy and any(os.path.basename(word) in _SHELLS for word in shell):
        argv = [*shell, "-c", '. "$VIADUCT_PINNED_SCRIPT"', *argv]      # $0 stays
        return argv, {VARIABLE: path, "VIADUCT_PINNED_SCRIPT": copy}
    return [copy or argv[0], *argv[1:]], {VARIABLE: path}


def named(paths: Iterable[str]) -> str:
    names = sorted(map(os.path.relpath, paths))
    more = f" and {len(names) - _NAMED} more files" * (len(names) > _NAMED)
    return ", ".join(names[:_NAMED]) + more


def notice(copies: Mapping[str, str]) -> str:
    return (f"the program reads {named(copies)} as the run's version has it, and "
            "not as it is on the disk now. `viaduct apply` or a resume brings your edits into the "
            "run. If the program writes such a configuration file itself, name it in .gitignore")


def doubt(run: str, argv: Sequence[str], saves: str | None) -> str:
    """Returns a notice of changed files that this site reads from its disk, or nothing."""
    paths = [real for real, _, is_edit in _edits(run, argv, saves) if not is_edit]
    return (f"{named(paths)} has changed since the run's version, and the program reads it from "
            "the disk. A joined site has its own copy. If the file holds settings, give it to all "
            "sites with `viaduct apply`. If the program writes it, name it in .gitignore"
            ) * bool(paths)


# ---- in each Python process of the program ----
class _Pins:
    def __init__(self, copies: dict[str, str]) -> None:
        self.copies = copies
        self.used: set[str] = set()
        self._names = set(map(os.path.basename, copies))
        self._stamps = {real: os.fsdecode(_read(copy + _STAMP) or b"")
                        for real, copy in copies.items()}

    def copy_of(self, path: object) -> str | None:
        if not isinstance(path, (str, os.PathLike)) or os.path.basename(path) not in self._names:
            return None
        # Once any rank has written the file, it is the program's own.
        real = os.path.realpath(path)
        if self._stamps.get(real) != _stamp(real):
            return None
        self.used.add(real)
        return self.copies[real]

    def open(self, plain: Callable[..., Any], file: Any, mode: str = "r", *more: Any,
             **options: Any) -> Any:
        copy = None if set(mode) & set("wax+") else self.copy_of(file)
        return plain(copy or file, mode, *more, **options)

    def get_code(self, plain: Callable[..., Any], loader: Any, name: str) -> Any:
        """Neither reads nor writes __pycache__, which belongs to the user's file."""
        copy = self.copy_of(loader.path)
        return loader.source_to_code(_read(copy), loader.path) if copy else plain(loader, name)

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> Any:
        """Finds a module whose file is gone."""
        tail = name.rpartition(".")[2]
        for folder in sys.path if path is None else path:
            for file in f"{tail}/__init__.py", f"{tail}.py":
                file = os.path.join(folder, file)
                if not os.path.exists(file) and self.copy_of(file):
                    return importlib.util.spec_from_file_location(name, file)
        return None


def install(copies: dict[str, str] | None = None) -> set[str]:
    """Returns the real paths whose copies this process has used. The set grows."""
    pins = _Pins(copies or json.loads(_read(os.environ[VARIABLE]) or "{}"))
    if sys.argv and pins.copy_of(sys.argv[0]):      # Python reads its script in C
        options = getattr(sys, "orig_argv", [])[1:-len(sys.argv)]
        runner = os.path.join(os.path.dirname(__file__), "pinned_script.py")
        os.execv(sys.executable, [sys.executable, *options, runner, *sys.argv])
    # A partial stays unbound in a class, as they do. inspect.getsource reads through tokenize.
    for name in "tokenize:_builtin_open", "builtins:open", "io:open":
        patches.replace(name, lambda plain: functools.partial(pins.open, plain))
    patches.wrap("io:open_code", lambda plain, path: plain(pins.copy_of(path) or path))
    patches.wrap("importlib.machinery:SourceFileLoader.get_code", pins.get_code)
    sys.meta_path.insert(0, pins)
    return pins.used
