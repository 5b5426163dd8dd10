"""Turns the names that a program logs into names of the run's values. Pure."""
from __future__ import annotations

import re

# coordinator/program.c and coordinator/shell_metrics.c
RESERVED = "viaduct."
LOSS, LEARNING_RATE, PLANNED_STEPS = "viaduct.loss", "viaduct.lr", "viaduct.steps"
STARTING, AWAITED = "viaduct.starting", "viaduct.awaited"
NAMES_MAX = 50      # a rank may give 64, with the reserved ones
NAME_CHARS = 63

_FILLERS = {"train", "training", "step", "batch", "iter", "total"}
_MEANINGS = {"loss": LOSS, "lm loss": LOSS, "loss metrics global avg": LOSS,
             "lr": LEARNING_RATE, "learning rate": LEARNING_RATE}


def words_of(name: str) -> list[str]:
    return re.findall(r"[^\W_]+", name.lower())


class Names:
    """The first name that means the training loss gets that role, and likewise for the rate."""

    def __init__(self) -> None:
        self._known: dict[str, str] = {}

    def of(self, logged: str) -> str | None:
        """Returns the name for the run, or None if there is no room for it."""
        if logged in self._known:
            return self._known[logged]
        words = dict.fromkeys(each for each in words_of(logged) if each not in _FILLERS)
        name = _MEANINGS.get(" ".join(words))
        if not name or name in self._known.values():
            name = re.sub(r"[^\w./-]", "_", logged, flags=re.ASCII)[:NAME_CHARS]
            if not name or name.startswith(RESERVED) or len(self._known) >= NAMES_MAX:
                return None
            if name in self._known.values():    # two curves must not become one
                name = f"{name[:NAME_CHARS - 3]}.{len(self._known)}"
        self._known[logged] = name
        return name
