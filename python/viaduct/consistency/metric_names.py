"""Gives the names of run.log a form that the run can record: acc@1 becomes acc_1."""
from __future__ import annotations

import re
import zlib
from typing import Callable

from ..errors import ViaductError
from .facts import Notice

NAME_BYTES = 63
NAMES_MAX = 1000    # that are remembered; the run records 64
REFUSED = r"[^A-Za-z0-9_./\x80-\U0010ffff-]"     # value_name_is_sound in lib/net/msg.c


def printable(text: str) -> str:
    return "".join(each if each.isprintable() else " " for each in text)


def cut(name: str, size_bytes: int) -> str:
    return name.encode()[:size_bytes].decode(errors="ignore")


class MetricNames:
    """Different names stay different."""

    def __init__(self, notice: Notice) -> None:
        self._notice, self._told = notice, False
        self._recorded: dict[str, str] = {}

    def _marked(self, given: str, name: str) -> str:
        name = f"{cut(name, NAME_BYTES - 9)}_{zlib.crc32(ascii(given).encode()):08x}"
        self._notice("metric_renamed", f"run.log records {given[:200]!r} as '{name}'")
        return name

    def _name(self, given: str) -> str:
        if given in self._recorded:
            return self._recorded[given]
        name = re.sub(f"{REFUSED}+", "_", printable(given))
        name = name if name == given else name.strip("_")
        other = next((key for key, taken in self._recorded.items() if taken == name), None)
        if name == given and other is not None:     # a valid name stays as it is
            self._recorded[other] = self._marked(other, name)
        elif not name or len(name.encode()) > NAME_BYTES or other is not None:
            name = self._marked(given, name)
        if len(self._recorded) < NAMES_MAX:
            self._recorded[given] = name
        return name

    def record(self, given: str, put: Callable[[str], None]) -> None:
        """put(name) hands the value to the library."""
        if self._told and given not in self._recorded:
            return
        try:
            put(self._name(given))
        except ViaductError:        # no reason to end the training
            if not self._told:
                self._notice("metric_dropped", (
                    f"run.log drops {given[:200]!r} and further new names, because a run can have "
                    "64. Log fewer, and keep steps and epochs out of the names"))
            self._told = True
