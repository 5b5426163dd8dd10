"""Checked values of a JSON request. No I/O."""
from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import orjson

KINDS = {dict: "an object", list: "a list", str: "a string", bool: "true or false",
         int: "an integer", float: "a number"}


class RequestError(Exception):
    """The client's mistake. Its text says what to send instead."""

    def __init__(self, text: str, status: int = 400) -> None:
        super().__init__(text)
        self.status = status


def parse(data: bytes | memoryview) -> dict[str, Any]:
    try:
        return checked(orjson.loads(data), dict, "the request")
    except orjson.JSONDecodeError as why:
        raise RequestError(f"the request is no valid JSON: {why}") from None


def checked(value: Any, kind: type, name: str) -> Any:
    if type(value) is not kind and (type(value), kind) != (int, float):
        raise RequestError(f"{name} must be {KINDS[kind]}")
    return value


def optional(fields: Mapping[str, Any], key: str, kind: type, default: Any = None) -> Any:
    """Clients write null for a field that they leave open."""
    return default if fields.get(key) is None else checked(fields[key], kind, f"'{key}'")


def number(fields: Mapping[str, Any], key: str, kind: type, least: float, most: float) -> Any:
    value = optional(fields, key, kind)
    if value is not None and not least <= value <= most:
        raise RequestError(f"'{key}' must lie between {least} and {most}")
    return value if value is None else kind(value)


def only(fields: Mapping[str, Any], known: Collection[str]) -> None:
    for key, value in fields.items():
        if key not in known and value is not None:
            raise RequestError(f"this server does not support '{key:.60}' here; leave it out. It "
                               f"knows {', '.join(sorted(known))}")
