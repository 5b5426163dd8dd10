"""What the spec says about the files of the folder. These rules override the defaults. No I/O."""
from __future__ import annotations

import fnmatch
import glob
import json
import re
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

VARIABLE = "VIADUCT_FOLDER_RULES"   # gives the program the rules on which the sites have agreed


class Rules(NamedTuple):
    """Holds patterns for matches(), as in the keys of `checkpoint`."""

    logs: Sequence[str] = ()
    state: Sequence[str] = ()
    local: Sequence[str] = ()
    marker: str = ""
    resumed: str = ""       # the path in worker.resume_args, relative to the folder
    missing_ok: bool = False


def of_spec(spec: Any, resumed: str = "") -> Rules:
    """Returns the rules of a spec, which is what jobs/launch/torchrun.c puts under "torchrun"."""
    return Rules(spec.get("logs", ()), spec.get("state", ()), spec.get("local", ()),
                 spec.get("marker", ""), resumed, spec.get("missing_ok", False))


def decode(row: object) -> Rules:
    """Decodes another site's rules. Raises ValueError."""
    if not (isinstance(row, list) and list(map(type, row)) == [list, list, list, str, str, bool]
            and all(isinstance(each, str) for patterns in row[:3] for each in patterns)):
        raise ValueError("a site's rules for checkpoint.folder are damaged")
    return Rules(*row)


def matches(path: str, pattern: str) -> bool:
    """Returns whether a pattern names that path, or a folder above it.

    As in .gitignore, a pattern with a slash before its end begins at the top of the folder.
    """
    parts, wanted = path.split("/"), pattern.strip("/").split("/")
    if "/" not in pattern.rstrip("/"):
        return any(fnmatch.fnmatchcase(part, wanted[0]) for part in parts)
    return len(parts) >= len(wanted) and all(map(fnmatch.fnmatchcase, parts, wanted))


def any_matches(path: str, patterns: Iterable[str]) -> bool:
    return any(matches(path, pattern) for pattern in patterns if pattern)


def unmatched(given: Rules, paths: Iterable[str]) -> list[list[str]]:
    """Returns the key and the pattern of each rule that names none of these paths."""
    left = [[key, pattern] for key, patterns in (("logs", given.logs), ("state", given.state),
                                                 ("local", given.local), ("marker", [given.marker]))
            for pattern in patterns if pattern]
    remaining = iter(paths)     # it may walk through a large folder
    while left and (path := next(remaining, None)) is not None:
        left = [each for each in left if not matches(path, each[1])]
    return left


def line_for(key: str, path: str) -> str:
    """Returns a line of the spec for that file, and for those that differ only in their numbers."""
    pattern = json.dumps(re.sub(r"\d+", "*", glob.escape(path.rpartition("/")[2])),
                         ensure_ascii=False)
    return f"`checkpoint: {{{key}: [{pattern}]}}`"
