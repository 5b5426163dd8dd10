"""Writes dicts and lists as YAML that reads well in a diff."""
from __future__ import annotations

import json
import re
from typing import Any

_PLAIN = re.compile(r"[A-Za-z/][A-Za-z0-9_./-]*")
_KEYWORDS = {"y", "n", "yes", "no", "on", "off", "true", "false", "null"}


def _scalar(value: Any, indent: str) -> str:
    if not isinstance(value, str):
        return json.dumps(value)
    if _PLAIN.fullmatch(value) and value.lower() not in _KEYWORDS:
        return value
    lines = value.split("\n")
    if len(lines) > 2 and not lines.pop() and all(
            line and line == line.strip() and line.isprintable() for line in lines):
        return "|" + "".join(f"\n{indent}{line}" for line in lines)
    return '"' + "".join(c if c.isprintable() and c not in '"\\' else f"\\{c}" if c in '"\\'
                         else f"\\U{ord(c):08x}" for c in value) + '"'


def _lines(value: dict[str, Any] | list[Any], indent: str) -> list[str]:
    lines, deeper = [], indent + "  "
    pairs = value.items() if isinstance(value, dict) else [(None, item) for item in value]
    for key, item in pairs:
        lead = indent + ("-" if key is None else f"{_scalar(key, deeper)}:")
        if not isinstance(item, (dict, list)) or not item:
            lines.append(f"{lead} {_scalar(item, deeper)}")
        elif key is None:
            first, *rest = _lines(item, deeper)
            lines += [f"{lead} {first.lstrip()}", *rest]
        else:
            lines += [lead, *_lines(item, deeper)]
    return lines


def dump(*documents: dict[str, Any] | list[Any]) -> str:
    return "---\n".join("\n".join(_lines(document, "")) + "\n" for document in documents)
