"""Gives a program the library that sees its opens, and waits for files on their way. No torch."""
from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

from ...common import traces
from .. import channel
from ..version import written

PATHS = "VIADUCT_FOLDER_PATHS"
NAME = traces.LIBRARY
_PACKAGE = Path(__file__).resolve().parents[2]
_PLACES = ("bundle/lib/viaduct", "../../build/release/plugins", "../..")    # wheel, clone, prefix
_SPECIAL = re.compile(r"[ :$]")     # in LD_PRELOAD, which has no way to quote them
_ANY_ORDER = "verify_asan_link_order=0"     # or AddressSanitizer ends a program with the library


def library() -> Path | None:
    paths = (_PACKAGE / place / NAME for place in _PLACES)
    return next((path.resolve() for path in paths if path.exists()), None)


def _name_for_loader(path: Path, private_folder: str | None) -> str | None:
    if not _SPECIAL.search(str(path)):
        return str(path)
    if not private_folder or _SPECIAL.search(private_folder):
        return None
    link = Path(private_folder, NAME)
    if not link.is_symlink():
        link.symlink_to(path)
    return str(link)


def _with_resolved(paths: str) -> str:
    """Adds what Path.resolve() makes of the other sites' paths here, as when /home is a link."""
    own, *others = map(Path, filter(None, paths.split("\n")))
    resolved = (Path(os.path.realpath(other.parent), other.name) for other in others)
    apart = [path for path in resolved
             if not path.is_relative_to(own) and not own.is_relative_to(path)]
    return "\n".join(map(str, dict.fromkeys([own, *others, *apart])))


def variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables to change. There are none if the library is not needed or missing."""
    path = library() if any(map(environ.get, (PATHS, written.VARIABLE, traces.LOG))) else None
    name = _name_for_loader(path, environ.get(channel.VARIABLE)) if path else None
    if not name:
        return {}
    return {"LD_PRELOAD": ":".join(filter(None, [environ.get("LD_PRELOAD"), name])),
            "ASAN_OPTIONS": ":".join(filter(None, [_ANY_ORDER, environ.get("ASAN_OPTIONS")])),
            **({PATHS: _with_resolved(environ[PATHS])} if environ.get(PATHS) else {})}
