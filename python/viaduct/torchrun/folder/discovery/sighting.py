"""Sees where rank 0 makes its first save, for a spec that does not say so. No torch.

A save is known by its contents, not by its name. Lightning and others first save into memory,
so a file also counts if it has the size of such a buffer. Weights alone may be an export, so the
first save with an optimizer is told too.
"""
from __future__ import annotations

import collections
import contextlib
import json
import os
import sys
from collections.abc import Iterator
from typing import Any, Callable

from ....common import locks
from ....common.messages.mail import WorldLost
from ... import channel
from . import elsewhere, proposals, strays
from .strays import Saved

FILES_MAX = 256


class Sighting:
    def __init__(self, tell: Callable[[list[Saved]], None]) -> None:
        self._tell, self._pid = tell, os.getpid()
        self._lock = locks.lock()
        self._files: collections.deque[Saved] = collections.deque(maxlen=FILES_MAX)
        self._written: collections.deque[str] = collections.deque(maxlen=FILES_MAX)
        self._buffers: dict[int, frozenset[str]] = {}   # the kinds of state, by size in bytes
        self._has_stepped = self._has_told = self._is_done = self._listens = False

    @contextlib.contextmanager
    def saving(self, target: Any, kinds: set[str], unseen: str = "") -> Iterator[None]:
        """Notes the enclosed save. Before the first step, that is rather a cache of a download."""
        yield
        if not kinds or not self._has_stepped or self._is_done or os.getpid() != self._pid:
            return
        with self._lock:
            if found := elsewhere.locate(target):
                self._files.append(Saved(*found, frozenset(kinds), 0))
            elif hasattr(target, "getbuffer") and len(self._buffers) < FILES_MAX:
                self._buffers[target.tell()] = frozenset(kinds)
                if not self._listens:       # a hook costs time in many calls, and stays
                    self._listens = True
                    sys.addaudithook(self._audit)

    def _audit(self, event: str, given: tuple[Any, ...]) -> None:
        if not self._buffers:
            return
        is_open = event == "open" and given[2] & os.O_ACCMODE != os.O_RDONLY
        if is_open or event == "os.rename":
            path = given[0 if is_open else 1]
            if isinstance(path, (str, bytes, os.PathLike)):
                self._written.append(os.path.abspath(os.fsdecode(path)))

    def _present(self) -> Iterator[Saved]:
        files = list(self._files)
        for found in filter(None, map(elsewhere.locate, list(self._written))):
            if kinds := self._buffers.get(found[1].st_size):
                files.append(Saved(*found, kinds, 0))
        for file in files:
            if path := strays.present_path(file):
                yield file._replace(path=path)

    def look(self) -> None:
        """Tells of a new save once it has its final name: after the next step, or at the exit."""
        if not (self._files or self._written) or os.getpid() != self._pid:
            return
        with self._lock, contextlib.suppress(OSError):
            saved = list(self._present())
            self._files.clear()
            self._written.clear()
            if proposals.holds_optimizer(saved):
                self._is_done, self._has_told = True, False
                self._buffers.clear()
            if saved and not self._has_told:
                self._has_told = True
                self._tell(saved)

    def after_step(self) -> None:
        self._has_stepped = True
        self.look()


def _advice(found: proposals.Proposal, has_folder: bool) -> tuple[str, str]:
    """Returns the kind and the text of the notice."""
    saves = f"the program saves {'weights in ' * (not found.has_optimizer)}{found.save}"
    args = (f"`{found.args_line()}` below "
            f"`worker`{proposals.OPTION_MEANS * (not found.resume_args)}")
    if has_folder:
        return "no_resume_args", (
            f"{saves}, but the spec has no worker.resume_args, so a failure ends the run. Add "
            f"{args}, or `resume_args: []` if the program finds its save by itself. Then use "
            "`viaduct apply` with that spec")
    return elsewhere.NOTICE, (
        f"{saves}, but the spec has no checkpoint.folder, so a failure ends the run. Add "
        f"`{found.folder_line()}` below `checkpoint`, and {args}. Then start a new run")


def install() -> None:
    """Watches rank 0 of a run, if its spec has no checkpoint.folder or no worker.resume_args."""
    spec = json.loads(os.environ["VIADUCT_LOOP"])["torchrun"]

    def tell(saved: list[Saved]) -> None:
        with contextlib.suppress(WorldLost, channel.Refused):
            kind, text = _advice(proposals.propose(saved, elsewhere.own_start()),
                                 bool(spec["folder"]))
            channel.ask("notice", kind=kind, text=text)

    if spec["resume_args"] is None:     # a spec without the folder cannot have them
        sighting = Sighting(tell)
        elsewhere.watch_writers(sighting)
        channel.AFTER_STEP.append(sighting.after_step)
