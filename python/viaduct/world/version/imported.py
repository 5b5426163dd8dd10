"""The user's modules that a snapshot cannot find, such as a package beside the script's folder.

The program names them, and its parent keeps their text with the version. No torch.
"""
from __future__ import annotations

import contextlib
import hashlib
import os
import re
import sys
import time
from collections.abc import Mapping, Sequence

from ...common.messages.mail import WorldLost
from .. import channel
from . import pinned

REQUEST = "imported"
MODULES_MAX = 2000
MODULE_BYTES = 1 << 20
Modules = Mapping[str, Sequence[str]]   # by the module's name: its real path and its digest

# Libraries generate modules into ~/.cache.
_NOT_OWN = re.compile(r"/(site|dist)-packages/|/\.cache/")
_LIBRARIES = tuple(os.path.dirname(os.path.realpath(file)) + os.sep
                   for file in (os.__file__, sys.modules["viaduct"].__file__ or ""))
_BEGAN_S = time.time()


def _text(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read(MODULE_BYTES + 1)


def _digest(text: bytes) -> str:
    """A checkout on Windows has other ends of lines."""
    return hashlib.sha256(b"\n".join(text.splitlines())).hexdigest()[:16]


# ---- in the program ----
def own_modules() -> Modules:
    """Leaves out a file that has changed since this process began. Either the program has
    generated it, or its text may no longer be the imported one."""
    found: dict[str, Sequence[str]] = {}
    for name, module in sorted(sys.modules.copy().items()):
        with contextlib.suppress(Exception):    # any object can be in that table
            path = object.__getattribute__(module, "__dict__")["__file__"]  # loads no lazy module
            if not path.endswith(".py") or _NOT_OWN.search(path):
                continue
            real = os.path.realpath(path)
            if (not real.startswith(_LIBRARIES) and os.stat(real).st_mtime < _BEGAN_S
                    and len(text := _text(real)) <= MODULE_BYTES and len(found) < MODULES_MAX):
                found[os.path.basename(real) if name == "__main__" else name] = real, _digest(text)
    return found


def tell(has_stepped: bool) -> None:
    """When the process becomes a rank, and after its first step."""
    with contextlib.suppress(channel.Refused, WorldLost):
        channel.ask(REQUEST, modules=own_modules(), has_stepped=has_stepped)


# ---- in the parent ----
def keep(run: str, argv: Sequence[str], modules: Modules) -> Modules:
    """Returns those that no snapshot has. A joined site keeps none, because only its owner
    updates them."""
    version = pinned.folder_of(run)
    sent = {os.path.realpath(path) for path, *_ in pinned.snapshot(version, argv)}
    received = os.path.realpath(f"{run}/script") + os.sep
    outside = {name: each for name, each in modules.items()
               if each[0] not in sent and not each[0].startswith(received)}
    if os.path.isdir(version):
        for path, digest in outside.values():
            copy = f"{version}/{pinned.IMPORTED}{path}"
            # In a container, the path may mean another file than here.
            with contextlib.suppress(OSError):
                if not os.path.exists(copy) and _digest(text := _text(path)) == digest:
                    os.makedirs(os.path.dirname(copy), exist_ok=True)
                    _publish(copy, text)
    return outside


def _publish(path: str, text: bytes) -> None:
    """Parents on several machines write the same file. Readers take only names with .py."""
    draft = f"{path}.{os.urandom(4).hex()}"
    with open(os.open(draft, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    os.replace(draft, path)
