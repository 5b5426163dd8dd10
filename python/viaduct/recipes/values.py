"""What a walk over a script knows of a value, and what it learns about the training."""
from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Any

UNKNOWN: Any = object()     # as the key of a dict: the dict may have any further key
PATH_CHARS_MAX = 1000


class Unreadable(Exception):
    """The program's text does not show how it trains."""


@dataclass(frozen=True)
class Name:
    """Something of a library, such as `transformers.Trainer`."""

    dotted: str


@dataclass(eq=False)
class Made:
    """An object of a library's class. Its keyword arguments count as its attributes."""

    dotted: str
    args: list[Any] = field(default_factory=list)
    fields: dict[Any, Any] = field(default_factory=dict)

    def get(self, key: str, default: Any = None, position: int | None = None) -> Any:
        if key not in self.fields and position is not None and position < len(self.args):
            return self.args[position]
        return lookup(self.fields, key, default)


@dataclass(frozen=True)
class Setting:
    """What surrounds one start of the program."""

    ranks: int
    on_cpus: bool
    every_s: int = 0    # checkpoint.every, which makes up for saves of the program's own
    saved: str = ""     # the pattern of the saves that exist; "": not known


@dataclass
class Training:
    """What one start of the program would do."""

    folder: str = ""            # "": not known
    saves: str = ""             # a pattern
    loads: Any = UNKNOWN        # the save that the trainer gets; equal to `saves` for the newest
    lacks_folder: bool = False  # nothing names one
    drops_args: bool = False    # a shell script that never looks at its arguments
    obstacle: str = ""          # why no argument makes it resume
    remedy: str = ""            # how to make it load a save
    misfit: str = ""            # why the first start would go wrong
    fits: bool = False          # it certainly suits the ranks
    fitting: tuple[str, ...] = ()   # the values of an option that may mend that
    options: Sequence[str] = ()     # an option that ends with = takes its value in the same word


def lookup(known: dict[Any, Any], key: Any, default: Any = None) -> Any:
    return known.get(key, UNKNOWN if UNKNOWN in known else default)


def is_plain(value: Any) -> bool:
    """Tells whether Python may compute with the value as it is."""
    simple = (str, int, float, PurePosixPath, type(None))
    return all(isinstance(each, simple) for each in (value if isinstance(value, list) else [value]))


def truth(value: Any) -> bool | None:
    return bool(value) if is_plain(value) else None


def either(values: Sequence[Any]) -> Any:
    """Returns the value if all branches agree on it."""
    first = values[0]
    comparable = is_plain(first) or isinstance(first, Name)
    same = all(each is first or (comparable and each == first) for each in values)
    return first if same else UNKNOWN


def path_of(*parts: Any) -> str:
    """Joins the parts to a local path. Returns "" if one is not known."""
    if not all(isinstance(part, (str, PurePosixPath)) for part in parts):
        return ""
    path = os.path.join(*map(str, parts))
    is_local = path.isprintable() and not any(mark in path for mark in ("://", "${", "~"))
    return os.path.normpath(path) if is_local and 0 < len(path) < PATH_CHARS_MAX else ""
