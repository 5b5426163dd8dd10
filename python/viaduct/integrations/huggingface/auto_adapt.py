"""A Trainer of a program that does not call Viaduct."""
from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ..adapt import Later, adapt, in_run, mix_in
from ..world import world


def build(trainer: Any, construct: Callable[[], None]) -> None:
    """A trainer that is built during or after the training only evaluates, at its own site."""
    if in_run() and world().joined:
        with world().inside_site():
            construct()
        mix_in(Later, trainer)
        return
    adapt(type(trainer))        # its refusals come before the constructor reads any data
    construct()
    adapt(trainer)
