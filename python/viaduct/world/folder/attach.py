"""The folder in the program's process: the step hooks, barriers, and state beside a save."""
from __future__ import annotations

import atexit
import os
import weakref
from collections.abc import MutableMapping, Sequence
from typing import Any

from ...errors import ViaductError
from .. import channel
from ..group.observers import OBSERVERS, Gather, Observer
from ..place import Place
from . import delivery, missing, stored
from .journal import Journal, home_of
from .sites import Sites
from .watcher import Chunks, Watcher

PARTS_MAX = 1024     # of one step

_extras: dict[str, Chunks] = {}
_journals: list[Journal] = []


def keep(name: str, chunks: Chunks) -> None:
    """Puts state into the copy of each save. Ranks that give the same name have the same state.

    chunks is called before the first step after a save of this site, and at the exit.
    """
    if not stored.EXTRA_NAME.fullmatch(name):
        raise ValueError(f"state in a copy cannot have the name {name!r}")
    _extras[name] = chunks


def kept(name: str) -> bytes | None:
    """Of the copy from which this start resumes. Newer copies replace that, so call it early."""
    if not _journals or not _journals[0].start.resumed:
        return None
    copy = stored.Copy(_journals[0].start.resumed)
    return b"".join(copy.read(copy.extras[name])) if name in copy.extras else None


def _part(optimizer: Any) -> tuple[int, int]:
    """DeepSpeed calls one optimizer several times in a step, each time with other parameters."""
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            return id(optimizer), id(parameter)
    return id(optimizer), 0


class Steps:
    """Several optimizers that step in turn, or inside each other, make one step."""

    def __init__(self, watcher: Watcher | None) -> None:
        self._watcher, self._pid = watcher, os.getpid()
        self._done: MutableMapping[tuple[int, int], object] = weakref.WeakValueDictionary()
        self._is_open = False

    def before(self, optimizer: object, *_: object) -> None:
        is_further = 0 < len(self._done) < PARTS_MAX and _part(optimizer) not in self._done
        if self._is_open or is_further:
            return
        self._done.clear()
        self._is_open = os.getpid() == self._pid
        if self._is_open and self._watcher:
            self._watcher.before_step(channel.steps())

    def after(self, optimizer: object, *_: object) -> None:
        self._done[_part(optimizer)] = optimizer
        if self._is_open:
            self._is_open = False
            channel.stepped()

    def at_exit(self) -> None:
        if self._watcher and os.getpid() == self._pid:
            self._watcher.write_extras(channel.steps())


class Deliverer(Observer):
    def __init__(self, place: Place, journal: Journal) -> None:
        self._place, self._journal = place, journal

    def barrier(self, ranks: Sequence[int], gather: Gather) -> None:
        start = self._journal.start
        members = sorted(set(map(self._place.site_of, ranks)))
        disks = [start.disks[site] for site in members]
        if len(set(disks)) == 1:
            return
        sites = Sites([start.sites[site] for site in members], members.index(self._place.site),
                      lambda data, _: gather(data))
        try:
            delivery.at_barrier(self._journal, sites, disks, channel.steps())
        except (ViaductError, OSError) as error:
            channel.fail(f"a barrier cannot deliver checkpoint.folder: {error}")


def attach(place: Place) -> None:
    import torch
    from torch.optim.optimizer import (
        register_optimizer_step_post_hook,
        register_optimizer_step_pre_hook,
    )

    if channel.VARIABLE not in os.environ:
        return
    journal, watcher = Journal.latest(home_of(place.sites[place.site].name)), None
    if journal and journal.start.number == place.start:
        _journals.append(journal)
        watcher = Watcher(journal, place.rank, _extras)
        OBSERVERS.append(Deliverer(place, journal))
    steps = Steps(watcher)
    # torch.compiler.disable would import the compiler, which takes seconds.
    # It sets an attribute, which a method cannot have.
    register_optimizer_step_pre_hook(torch._disable_dynamo(lambda *given: steps.before(*given)))
    register_optimizer_step_post_hook(torch._disable_dynamo(lambda *given: steps.after(*given)))
    atexit.register(steps.at_exit)
    if len(place.sites) > 1:
        missing.install()
