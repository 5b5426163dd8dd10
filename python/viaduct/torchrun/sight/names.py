"""Turns the names that a program logs into names of the run's values. Pure."""
from __future__ import annotations

import re
from typing import Callable

from ...consistency.metric_names import NAME_BYTES, REFUSED, cut, printable

# coordinator/program.c and coordinator/shell/shell_metrics.c
RESERVED = "viaduct."
LOSS, LEARNING_RATE, PLANNED_STEPS = "viaduct.loss", "viaduct.lr", "viaduct.steps"
STARTING, AWAITED = "viaduct.starting", "viaduct.awaited"
NAMES_MAX = 64      # VALUE_NAMES_LIMIT in lib/net/msg.h, which leaves out the reserved ones

_FILLERS = {"train", "training", "step", "batch", "iter", "total"}
_MEANINGS = {"loss": LOSS, "lm loss": LOSS, "loss metrics global avg": LOSS,
             "lr": LEARNING_RATE, "learning rate": LEARNING_RATE}


def words_of(name: str) -> list[str]:
    return re.findall(r"[^\W_]+", name.lower())


class Names:
    """Chooses the names for the run. The first for the training loss or the rate gets that role."""

    def __init__(self, notice: Callable[[str, str], None]) -> None:
        self._notice, self._told = notice, set[str]()
        self._known: dict[str, str] = {}
        self._taken: set[str] = set()

    def _tell_once(self, kind: str, text: str) -> None:
        """Tells each kind of notice once, because a program may log hundreds of such names."""
        if kind not in self._told:
            self._told.add(kind)
            self._notice(kind, text)

    def drop(self, what: str, cause: str) -> None:
        self._tell_once("metric_dropped", (
            f"Viaduct does not record {what}, because {cause}. Further dropped names get no "
            "notice. The program's own logger has all values"))

    def _fitted(self, logged: str) -> str | None:
        whole = re.sub(REFUSED, "_", printable(logged))
        if not whole or whole.startswith(RESERVED):
            self.drop(repr(logged), f"a name must not be empty or begin with '{RESERVED}'")
            return None
        if len(self._taken - {LOSS, LEARNING_RATE}) >= NAMES_MAX:
            self.drop(repr(logged), f"the program has logged {NAMES_MAX} other names")
            return None
        name, number = cut(whole, NAME_BYTES), len(self._known)
        while name in self._taken:      # two curves must not become one
            name = cut(whole, NAME_BYTES - max(3, len(f".{number}"))) + f".{number}"
            number += 1
        if name != whole:
            self._tell_once("metric_renamed", (
                f"Viaduct records {logged!r} as '{name}', because each value needs a name of its "
                f"own, of at most {NAME_BYTES} bytes. Further renamed values get no notice"))
        return name

    def of(self, logged: str) -> str | None:
        """Returns the name for the run, or None if the value is dropped."""
        if logged in self._known:
            return self._known[logged]
        words = dict.fromkeys(each for each in words_of(logged) if each not in _FILLERS)
        name = _MEANINGS.get(" ".join(words))
        if not name or name in self._taken:
            name = self._fitted(logged)
        if name:
            self._known[logged] = name
            self._taken.add(name)
        return name
