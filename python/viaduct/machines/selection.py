"""Which files of the large inputs and of the user's own packages may leave this machine."""
from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Callable

from .errors import Failed
from .records import Start

SEARCHED_BYTES = 1 << 20    # of a file, for a password or a key


def _is_private(start: Start) -> Callable[[str], bool]:
    """Tells the saves, the keys and the paths of worker.local, by a path without links."""
    names = *start.local, *filter(None, [start.saves, start.key]), *start.old_keys
    places = {os.path.realpath(os.path.join(start.folder, os.path.expanduser(name))) + "/"
              for name in names}
    # A folder that has the whole project would leave nothing to send.
    work = os.path.realpath(start.folder) + "/"
    private = tuple(place for place in places if not work.startswith(place))
    return lambda real: f"{real}/".startswith(private)


def _is_foreign(folder: str) -> bool:
    """Installed packages, a run directory or a registry."""
    signs = "pyvenv.cfg", "state/job", "state/machines", "registry.db"
    return os.path.basename(folder) in ("__pycache__", "site-packages", "node_modules") or \
        any(os.path.exists(os.path.join(folder, name)) for name in signs)


def input_names(start: Start) -> Iterator[str]:
    """The files of the large inputs. It follows links, as the program does."""
    is_private = _is_private(start)

    def walk(name: str, real: str, above: frozenset[str]) -> Iterator[str]:
        real = os.path.realpath(real) if os.path.islink(real) else real
        if is_private(real):
            return
        if os.path.isfile(real):
            yield os.path.normpath(name)
        elif os.path.isdir(real) and real not in above and not (above and _is_foreign(real)):
            for entry in sorted(os.listdir(real)):
                if not entry.startswith("."):
                    yield from walk(f"{name}/{entry}", f"{real}/{entry}", above | {real})

    for name in start.inputs:
        if not os.path.exists(path := os.path.join(start.folder, name)):
            raise Failed(f"{path} of worker.inputs does not exist")
        yield from walk(name, os.path.realpath(path), frozenset())


def own_files(start: Start, found: Mapping[str, Path], library: Path) -> dict[str, Path]:
    """Leaves out the private files of `found`, which has the folder of each by its name.

    Code is not searched for secrets, because a package that lacks a module cannot run.
    """
    is_private, is_credential = _is_private(start), ctypes.CDLL(str(library)).viaduct_is_credential
    is_credential.restype = ctypes.c_bool

    def holds_secret(name: str, path: Path) -> bool:
        try:
            with path.open("rb") as file:
                return bool(is_credential(os.fsencode(name), file.read(SEARCHED_BYTES)))
        except OSError as why:
            raise Failed(f"cannot read {path}: {why.strerror}") from None

    return {name: folder for name, folder in found.items()
            if not is_private(os.path.realpath(folder / name))
            and (name.endswith((".py", ".so")) or not holds_secret(name, folder / name))}
