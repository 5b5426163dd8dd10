"""What `sync.between.lend` says, and how a program is refused that cannot have it."""
from __future__ import annotations

import json
import os
import sys
from typing import NamedTuple, NoReturn

from ... import versions
from .. import channel

KEY = "sync.between.lend"


class Wishes(NamedTuple):
    shares: tuple[int, ...] = ()            # by the number of a site; empty: they are measured
    trust: frozenset[str] = frozenset()     # names of classes and attributes


def from_environment() -> Wishes | None:
    """Returns the spec's wishes, or None if lending is off."""
    lend = json.loads(os.environ["VIADUCT_LOOP"])["torchrun"].get("lend")
    return Wishes(tuple(lend["shares"]), frozenset(lend.get("trust", ()))) if lend else None


class Obstacle(NamedTuple):
    why: str
    instead: str = ""


def refuse(why: str, instead: str = "") -> NoReturn:
    advice = f"{instead}, or remove" if instead else "Remove"
    channel.fail(f"this program cannot lend micro-batches: {why}. {advice} {KEY}.")


def trusting(name: str, condition: str) -> str:
    return f"If {condition}, add `{name}` to {KEY}.trust and check it with `viaduct rehearse`"


def untested_version(package: str, trust: frozenset[str]) -> Obstacle | None:
    why = versions.untested_for_lending(package, sys.modules[package].__version__)
    if not why or package in trust:
        return None
    return Obstacle(why, trusting(package, "you must keep that version"))
