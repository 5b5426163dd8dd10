"""The user's modules that a snapshot cannot find, such as a package beside the script's folder.

The program names them, and its parent keeps their text with the version. No torch.

Following links and `sys.path` in advance would walk through data sets. Joined sites do not get
these files, because they have them under paths of their own.
"""
from __future__ import annotations

import contextlib
import hashlib
import os
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from ...common.messages.mail import WorldLost
from .. import channel
from . import pinned, reading, written

REQUEST = "imported"
MODULES_MAX = 2000
MODULE_BYTES = 1 << 20
Modules = Mapping[str, Sequence[Any]]   # by name: the real path, the digest, and perhaps the mtime
_TOO_MUCH = ""      # the digest of a module beyond the limits

# Libraries generate modules into ~/.cache.
_NOT_OWN = re.compile(r"/(site|dist)-packages/|/\.cache/")
_LIBRARIES = tuple(os.path.dirname(os.path.realpath(file)) + os.sep
                   for file in (os.__file__, sys.modules["viaduct"].__file__ or ""))


def _text(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read(MODULE_BYTES + 1)


def _digest(text: bytes) -> str:
    """Hashes a text without its ends of lines, which differ in a checkout on Windows."""
    return hashlib.sha256(b"\n".join(text.splitlines())).hexdigest()[:16]


# ---- in the program ----
def file_of(module: object) -> str:
    """Returns a module's file without loading a lazy one. At the exit, a script lacks __file__."""
    with contextlib.suppress(Exception):    # any object can be in sys.modules
        names = object.__getattribute__(module, "__dict__")
        return os.fsdecode(names.get("__file__") or names["__loader__"].path)
    return ""


def own_modules() -> Modules:
    found: dict[str, Sequence[Any]] = {}
    room = MODULES_MAX
    for name, module in sys.modules.copy().items():
        path = file_of(module)
        # multiprocessing gives the script that second name.
        if name == "__mp_main__" or not path.endswith(".py") or _NOT_OWN.search(path) or (
                path.startswith(_LIBRARIES)):
            continue
        with contextlib.suppress(OSError):
            real = os.path.realpath(path)
            if not real.startswith(_LIBRARIES):
                fits = (status := os.stat(real)).st_size <= MODULE_BYTES and room > 0
                found[os.path.basename(real) if name == "__main__" else name] = (
                    real, _digest(_text(real)) if fits else _TOO_MUCH, status.st_mtime)
                room -= fits
    return found


def tell(has_stepped: bool) -> None:
    """Reports the modules: on becoming a rank, after the first step, and at any process's exit."""
    with contextlib.suppress(channel.Refused, WorldLost):
        channel.ask(REQUEST, modules=own_modules(), has_stepped=has_stepped)


# ---- in the parent ----
def keep(run: str, argv: Sequence[str], modules: Modules, began_s: float) -> tuple[Modules, str]:
    """Keeps copies of the imported modules. A joined site keeps none: only its owner updates them.

    Returns those that no snapshot has, and a notice of those beyond the limits, or nothing.
    began_s: the rank's start. The program has generated a later file, or has imported another text.
    """
    version = pinned.folder_of(run)
    sent = {os.path.realpath(path) for path, *_ in pinned.snapshot(version, argv)}
    received = os.path.realpath(f"{run}/script") + os.sep
    outside, left_out = {}, set()
    for name, (path, digest, changed_s) in modules.items():
        if changed_s >= began_s or path.startswith(received):
            continue
        if digest == _TOO_MUCH:
            left_out |= {path} - sent
            continue
        if path not in sent:
            outside[name] = path, digest
        with contextlib.suppress(OSError):
            if os.path.isdir(version) and not os.path.exists(pinned.mark_of(version, path)):
                _keep_one(version, path, digest, needs_copy=path not in sent)
    if not os.path.isdir(version):
        return outside, ""
    written.of_run(run).watch(path for path, _ in outside.values())
    return outside, _notice(left_out) if left_out else ""


def _notice(paths: Iterable[str]) -> str:
    return (f"the run's version lacks {reading.named(paths)}, because it keeps at most "
            f"{MODULES_MAX:,} imported modules of up to {MODULE_BYTES >> 20} MiB each. The program "
            "reads such a module from the disk, so do not edit it while the run trains")


def _keep_one(version: str, path: str, digest: str, needs_copy: bool) -> None:
    if _digest(text := _text(path)) != digest:      # in a container, the path means another file
        return
    os.makedirs(os.path.dirname(copy := f"{version}/{pinned.IMPORTED}{path}"), exist_ok=True)
    if needs_copy and not os.path.exists(copy):
        _publish(copy, text)
    os.close(os.open(pinned.mark_of(version, path), os.O_WRONLY | os.O_CREAT, 0o600))


def _publish(path: str, text: bytes) -> None:
    """Writes a file atomically, as several machines may at once. Readers take only .py names."""
    draft = f"{path}-{os.urandom(4).hex()}"
    with open(os.open(draft, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    os.replace(draft, path)
