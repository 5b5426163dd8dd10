"""Repeats the recorded imports of an unchanged program in its spare process.

Each import becomes a Step, which holds all that a fork needs to check and to repeat its effects.
"""
from __future__ import annotations

import contextlib
import functools
import logging
import os
import random
import re
import signal
import site
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from .. import patches
from . import preload
from .record import Record
from .script import LIBRARIES, Unfit

# The spare imports only these, and what they import. Another library may patch PyTorch at its
# import, and that would stay in a fork whose script no longer imports it.
TESTED = {*LIBRARIES, "lightning", "lightning_fabric", "pytorch_lightning", "torchmetrics",
          "torchvision"} - {"viaduct"}
# These describe a start or a rank. They count only if Python code reads them during an import.
OF_START = re.compile(r"(VIADUCT|TORCHELASTIC|MASTER|SLURM)_.*|(.*_)?(RANK|WORLD_SIZE|LOCAL_SIZE)")
ABSENT = object()
_STANDARD = os.path.dirname(os.__file__) + os.sep
_INSTALLED = re.compile(r"/(site|dist)-packages(/|$)")


class Change(NamedTuple):
    """A name that an import has given to an earlier package, or a function that it has replaced."""

    names: dict[str, Any]
    key: str
    old: object     # ABSENT for a new name
    new: object


@dataclass
class Step:
    """One import of the program, with all modules that it has loaded."""

    name: str
    modules: dict[str, Any]     # in the order in which they became complete
    missed: set[str]            # the packages that it has looked for in vain
    changes: list[Change]
    environment: dict[str, str]     # before it
    written: dict[str, str]
    read: set[str]
    is_native: bool     # it has loaded a shared library, which may have read any variable
    has_drawn: bool     # from Python's generator, as `rich` does below Lightning
    exit_handlers: list[Callable[[], object]]
    output: bytes

    def differing(self, environment: Mapping[str, str]) -> set[str]:
        """Returns the variables that could give this import another result in that environment."""
        return {name for name, _ in environment.items() ^ self.environment.items()
                if name in self.read or (self.is_native and not OF_START.fullmatch(name))}


def names_in(module: object) -> dict[str, Any]:
    """Returns a module's globals without loading a lazy module. Any object can be a module."""
    with contextlib.suppress(AttributeError):
        if isinstance(names := object.__getattribute__(module, "__dict__"), dict):
            return names
    return {}


def file_of(module: object) -> str:
    return file if isinstance(file := names_in(module).get("__file__"), str) else ""


def _is_standard(name: str) -> bool:
    """Returns whether the module's package belongs to Python. A fork does not hide these."""
    spec = names_in(sys.modules.get(name.partition(".")[0])).get("__spec__")
    origin = getattr(spec, "origin", None) or ""
    return origin in ("built-in", "frozen") or (
        origin.startswith(_STANDARD) and not _INSTALLED.search(origin))


def _shared_libraries() -> set[bytes]:
    found = re.findall(rb"/.*\.so\b.*", Path("/proc/self/maps").read_bytes())
    return {path for path in found if b"/lib-dynload/" not in path}


def _process_settings() -> tuple[object, ...]:
    return ([signal.getsignal(number) for number in signal.valid_signals()], os.getcwd(),
            list(logging.root.handlers), logging.root.level, sys.stdout, sys.stderr)


@contextlib.contextmanager
def _missed_packages() -> Iterator[set[str]]:
    """Collects the names for which no finder has a package."""
    class Last:
        def find_spec(self, name: str, path: object = None, target: object = None) -> None:
            if path is None:
                missed.add(name)

    missed: set[str] = set()
    sys.meta_path.append(last := Last())
    try:
        yield missed
    finally:
        sys.meta_path.remove(last)


class Replay:
    def __init__(self, record: Record) -> None:
        self._record = record
        self._own = tuple(os.path.abspath(entry) + os.sep for entry in sys.path
                          if not (entry + os.sep).startswith(_STANDARD)
                          and not _INSTALLED.search(entry))
        self._printed = preload.capture_output()
        self._files = preload.open_files()
        self.steps: list[Step] = []
        self.passed: set[str] = set()       # these were not loaded at their place in the record
        self._exit_handlers: list[Callable[[], object]] | None = None   # of the running import
        patches.wrap("atexit:register", self._register)

    def _register(self, original: Callable[..., Any], function: Any, /, *arguments: object,
                  **keywords: object) -> Any:
        """Holds back an exit handler of an import, because the order among all handlers matters."""
        # Python's own modules are never hidden, so nothing would register their handlers later.
        if self._exit_handlers is None or _is_standard(
                sys._getframe(2).f_globals.get("__name__", "")):
            return original(function, *arguments, **keywords)
        self._exit_handlers.append(functools.partial(function, *arguments, **keywords))
        return function

    def run(self, also: Collection[str], ends: Collection[str],
            unfit: Collection[str] = ()) -> None:
        """Imports the tested libraries and `also`, up to the first of `ends`.

        From a module of `unfit` on, its library counts as untested. Those below it still count.
        Raises preload.UnfitImport with the place of the module in the record.
        """
        tested = set(TESTED)
        for index, (name, environment) in enumerate(self._record.modules):
            if name in ends:
                break
            if name in sys.modules:
                continue
            if name in unfit:
                tested.discard(name.partition(".")[0])
                continue
            if name not in also and name.partition(".")[0] not in tested:
                self.passed.add(name)
                continue
            try:
                self.steps.append(self._import(name, self._record.environments[environment]))
            except Unfit as why:
                raise preload.UnfitImport(index, f"`import {name}` {why}") from why
        os.close(self._printed)

    def early(self) -> set[str]:
        """Returns the modules that a library has loaded, but the program had imported before."""
        return {name for name in self.passed & sys.modules.keys() if not _is_standard(name)}

    def _import(self, name: str, environment: Mapping[str, str]) -> Step:
        before = {key: value for key, value in environment.items()
                  if not key.startswith("VIADUCT_")}    # they would rouse the preloaded library
        preload.set_environment(before)
        known, libraries, settings = set(sys.modules), _shared_libraries(), _process_settings()
        packages = [(names, dict(names)) for step in self.steps
                    for names in map(names_in, step.modules.values()) if "__path__" in names]
        generator = random.getstate()
        handlers: list[Callable[[], object]] = []
        self._exit_handlers = handlers
        with _missed_packages() as missed:
            read = preload.run_checked(f"import {name}", self._files, may_draw=True)
        self._exit_handlers = None
        modules = {key: module for key, module in sys.modules.items()
                   if key not in known and key != "__mp_main__" and not _is_standard(key)}
        for file in map(file_of, modules.values()):
            if file.startswith(self._own) and not _INSTALLED.search(file):
                raise Unfit(f"loads {file}, which is not installed")
        if settings != _process_settings():
            raise Unfit("sets a signal handler, the working folder or the output")
        changes = [Change(names, key, old, new) for names, earlier in packages
                   for key, new in names.items() if (old := earlier.get(key, ABSENT)) is not new
                   and (old is ABSENT or (callable(old) and callable(new)))]
        written = dict(os.environ.items() - before.items())
        return Step(name, modules, missed - sys.modules.keys(), changes, before, written, read,
                    libraries != _shared_libraries(), generator != random.getstate(), handlers,
                    preload.printed(self._printed))


def _stamp(path: str) -> tuple[int, ...]:
    with contextlib.suppress(OSError):
        if os.path.basename(path).endswith("-packages"):    # on NFS, only an open asks the server
            os.close(os.open(path, os.O_RDONLY))
        status = os.stat(path)
        return status.st_ctime_ns, status.st_ino, status.st_size, status.st_mtime_ns
    return ()


def stamps(began_ns: int) -> Callable[[], str]:
    """Returns a function that names a loaded file or a folder of packages that has changed.

    began_ns: the time before the imports, because an update may have come during them.
    """
    paths = {*map(file_of, list(sys.modules.values())), *filter(_INSTALLED.search, sys.path),
             *map(os.fsdecode, _shared_libraries()), site.getusersitepackages(), sys.executable}
    known = {path: _stamp(path) for path in paths}
    known.update({path: () for path, stamp in known.items()
                  if stamp > (began_ns,) and _INSTALLED.search(path)})
    return lambda: next((path for path, then in known.items() if _stamp(path) != then), "")
