"""In each Python process of the program: reads the copies that pinned.py has made. No torch.

Code comes from the version whenever it is imported, because people edit while ranks start, and
loader processes import it again in each epoch. open() is patched only after an edit. What the
program has written comes from the disk: see written.py.
"""
from __future__ import annotations

import contextlib
import functools
import importlib.machinery
import importlib.util
import io
import json
import os
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Callable

from ... import patches
from . import tools, written

VARIABLE = "VIADUCT_PINNED"     # a JSON file with `edited`, `code` and `own` of pinned.Pins
SWITCH = "VIADUCT_READ_VERSION"
NOTICE = "files_edited"
STAMP = ".stamp"        # beside the copy of an edited file: how that file was, or ALWAYS
ALWAYS = "always"
_NAMED = 3


def read(path: str) -> bytes | None:
    with contextlib.suppress(OSError), io.FileIO(path) as file:     # open() may be patched
        return file.read()
    return None


def named(paths: Iterable[str]) -> str:
    names = sorted(map(os.path.relpath, paths))
    more = f" and {len(names) - _NAMED} more files" * (len(names) > _NAMED)
    return ", ".join(names[:_NAMED]) + more


def notice(paths: Iterable[str]) -> str:
    return (f"the program reads {named(paths)} as the run's version has it, and not as it is on "
            "the disk now. `viaduct apply` or a resume brings your edits into the run. If a joined "
            "site has an older checkout, update it there. If it is no edit, but the work of a "
            "background process that Viaduct cannot watch, "
            f"start the run again with {SWITCH}=off")


class _Reader:
    def __init__(self, edited: Mapping[str, str], code: Mapping[str, str],
                 own: written.Marks) -> None:
        self._edited, self._code, self._own = edited, dict(code), own
        self._stamps = {real: os.fsdecode(read(copy + STAMP) or b"")
                        for real, copy in edited.items()}
        self._names = set(map(os.path.basename, [*edited, *code]))
        self._modules = {os.path.basename(real.removesuffix("/__init__.py").removesuffix(".py"))
                         for real in [*edited, *code]}
        self.used: set[str] = set()

    def _real(self, path: object) -> str:
        if isinstance(path, (str, os.PathLike)) and os.path.basename(path) in self._names:
            return os.path.realpath(path)
        return ""

    def for_open(self, path: object) -> str | None:
        """Returns an edited file's copy. A later change counts as the program's, even unmarked."""
        if (real := self._real(path)) not in self._edited or (
                self._stamps[real] not in (ALWAYS, written.stamp(real))) or self._own.has(real):
            return None
        self.used.add(real)
        return self._edited[real]

    def for_python(self, path: object) -> str | None:
        if (real := self._real(path)) not in self._code:
            return self.for_open(path)
        text = read(copy := self._code[real])
        if text is None or read(real) == text or self._own.has(real):
            return None
        if real not in self._edited:    # the parent has named the others
            from .. import channel
            with contextlib.suppress(Exception):
                channel.notice(NOTICE, notice([real]))
        self.used.add(real)
        return copy

    def open(self, find: Callable[[object], str | None], plain: Callable[..., Any], file: Any,
             mode: str = "r", *more: Any, **options: Any) -> Any:
        copy = None if set(mode) & set("wax+") else find(file)
        return plain(copy or file, mode, *more, **options)

    def get_code(self, plain: Callable[..., Any], loader: Any, name: str) -> Any:
        """Returns a module's code. A copy skips __pycache__, which belongs to the user's file."""
        if name in getattr(importlib, "_RELOADING", ()):    # the program wants the edit
            self._code.pop(self._real(loader.path), None)
        if not (copy := self.for_python(loader.path)):
            code = plain(loader, name)
            if not (copy := self.for_python(loader.path)):      # an edit may have come just now
                return code
        return loader.source_to_code(read(copy), loader.path)

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> Any:
        """Finds a module whose file is gone."""
        if (tail := name.rpartition(".")[2]) in self._modules:
            for folder in sys.path if path is None else path:
                for file in f"{tail}/__init__.py", f"{tail}.py":
                    if os.path.exists(file := os.path.join(folder, file)):
                        return None
                    if self.for_python(file):
                        return importlib.util.spec_from_file_location(name, file)
        return None


def install(edited: Mapping[str, str] | None = None) -> set[str]:
    """Redirects reads to the copies. Returns the growing set of real paths that it redirected."""
    edited, code, own = (edited, {}, ()) if edited else json.loads(
        read(os.environ[VARIABLE]) or "[{},{},[]]")
    reader = _Reader(edited or {}, code, marks := written.Marks(*own))
    if marks.folder:
        tools.watch(marks, os.path.dirname(os.environ[VARIABLE]))
    if sys.argv and reader.for_python(sys.argv[0]):     # Python reads its script in C
        options = getattr(sys, "orig_argv", [])[1:-len(sys.argv)]
        runner = os.path.join(os.path.dirname(__file__), "pinned_script.py")
        os.execv(sys.executable, [sys.executable, *options, runner, *sys.argv])
    if marks.folder:
        written.listen(marks, os.environ[VARIABLE] + written.OPENED)
    # A partial stays unbound in a class, as they do. inspect.getsource reads through tokenize.
    patches.replace("tokenize:_builtin_open",
                    lambda plain: functools.partial(reader.open, reader.for_python, plain))
    for name in ("builtins:open", "io:open") if edited else ():
        patches.replace(name, lambda plain: functools.partial(reader.open, reader.for_open, plain))
    patches.wrap("io:open_code", lambda plain, path: plain(reader.for_python(path) or path))
    patches.wrap("importlib.machinery:SourceFileLoader.get_code", reader.get_code)
    # Only where Python would look for files, so that its built-in modules come first.
    sys.meta_path.insert(sys.meta_path.index(importlib.machinery.PathFinder), reader)
    return reader.used
