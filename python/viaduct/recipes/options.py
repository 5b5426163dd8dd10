"""Command lines and configuration files."""
from __future__ import annotations

import importlib
import os
from collections.abc import Collection, Iterator, Sequence
from typing import Any

from .values import UNKNOWN, Unreadable

FILE_BYTES_MAX = 1 << 20
_WORDS = {"true": True, "false": False, "null": None}


def read(path: str) -> bytes:
    if not os.path.isfile(path) or os.path.getsize(path) > FILE_BYTES_MAX:
        raise Unreadable(f"{path} is missing or too large")
    with open(path, "rb") as file:
        return file.read()


def configuration(path: str) -> dict[Any, Any]:
    """Reads a file of YAML or JSON. Each framework that takes one needs PyYAML itself."""
    try:
        yaml = importlib.import_module("yaml")
    except ImportError:
        raise Unreadable(f"python3 lacks PyYAML to read {path}") from None
    try:
        found = yaml.safe_load(read(path))
    except yaml.YAMLError:
        found = None
    if not isinstance(found, dict):
        raise Unreadable(f"{path} is no map of settings")
    return found


def settings(path: str, args: Sequence[str]) -> Any:
    """Returns a file that the script loads itself, without the keys that an argument may override.

    The walk cannot follow the loops with which scripts apply `--set trainer.output_dir=out`.
    """
    try:
        found = configuration(path)
    except (Unreadable, OSError, RecursionError):
        return UNKNOWN
    named = {part for word in args for part in word.lstrip("-+").partition("=")[0].replace(
        "-", "_").split(".")}
    maps, seen = [found], {id(found)}       # aliases may form a cycle
    for each in maps:
        each.update(dict.fromkeys(named & each.keys(), UNKNOWN))
        for value in each.values():
            if isinstance(value, dict) and id(value) not in seen:
                seen.add(id(value))
                maps.append(value)
    return found


def pairs(args: Sequence[str]) -> Iterator[tuple[str, str | bool]]:
    """Yields each option with its value, or with True if none follows."""
    for word, following in zip(args, [*args[1:], "--"]):
        if word.startswith("-") and word.strip("-"):
            name, equals, value = word.partition("=")
            has_value = not following.startswith("-") or following[1:].isdigit()
            yield name, value if equals else following if has_value else True


def given(args: Sequence[str], names: Collection[str], default: Any = None,
          declared: Collection[str] = ()) -> Any:
    """Returns the last value of an option, or UNKNOWN if a word may abbreviate the option."""
    for name, value in pairs(args):
        if name in names:
            default = value
        elif name not in declared and any(each.startswith(name) for each in names):
            default = UNKNOWN
    return default


def typed(value: Any) -> Any:
    return _WORDS.get(value.lower(), value) if isinstance(value, str) else value


def fields(args: Sequence[str], defaults: dict[str, Any],
           configured: dict[Any, Any]) -> dict[Any, Any]:
    """Returns the fields of a dataclass, as HfArgumentParser fills them."""
    found = {}
    for key, default in defaults.items():
        names = f"--{key}", f"--{key.replace('_', '-')}"
        value = typed(given(args, names, configured.get(key, default)))
        found[key] = UNKNOWN if value is True and not isinstance(default, bool) else value
    return found
