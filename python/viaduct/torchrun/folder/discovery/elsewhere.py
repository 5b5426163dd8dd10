"""Finds a program that saves beside checkpoint.folder, before a failure shows it. No torch."""
from __future__ import annotations

import atexit
import contextlib
import itertools
import os
import stat
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Callable

from .... import patches
from ....common import locks
from ....common.messages import place
from ....common.messages.mail import WorldLost
from ... import channel
from . import proposals, unread
from .strays import OPTIMIZER, WEIGHTS, Judge, Saved

if TYPE_CHECKING:
    from .sighting import Sighting

NOTICE, INCOMPLETE = "folder_unused", "folder_incomplete"
SETTLE_S = 5.0      # for a thread that moves a file in, and for the names from other sites
SUSPECTS_MAX, VALUES_MAX, DEPTH_MAX = 16, 64, 4


def kinds_in(value: object, depth: int = 0) -> Iterator[str]:
    """Yields the kinds of training state in what a program saves."""
    torch = sys.modules["torch"]
    if isinstance(value, torch.optim.Optimizer):
        yield OPTIMIZER
    elif isinstance(value, torch.nn.Module) or (
            isinstance(value, torch.Tensor) and value.requires_grad and value.is_leaf):
        yield WEIGHTS
    elif isinstance(value, dict) and "param_groups" in value:
        yield OPTIMIZER
    elif isinstance(value, (dict, list, tuple)) and depth < DEPTH_MAX:
        items = value.items() if isinstance(value, dict) else enumerate(value[:2])
        for key, item in list(itertools.islice(items, VALUES_MAX)):
            if isinstance(key, str) and key.rpartition(".")[2] == "weight":
                yield WEIGHTS
            yield from kinds_in(item, depth + 1)


def locate(target: Any) -> tuple[Path, os.stat_result] | None:
    """Asks the kernel where a file is, because the preloaded library rewrites paths."""
    try:
        is_path = isinstance(target, (str, os.PathLike))
        fd = os.open(target if is_path else f"/proc/self/fd/{target.fileno()}", os.O_PATH)
        try:
            path, status = Path(os.readlink(f"/proc/self/fd/{fd}")), os.fstat(fd)
        finally:
            os.close(fd)
    except (OSError, ValueError, AttributeError, NotImplementedError):
        return None
    return (path, status) if stat.S_ISREG(status.st_mode) else None


def own_start() -> proposals.Start:
    """Describes this start with the parent's working folder, as the program may change its own."""
    return proposals.own_start(channel.ask("working_folder") if channel.VARIABLE in os.environ
                               else os.getcwd())


def _folder_line(file: Saved) -> str:
    return proposals.propose([file], own_start()).folder_line()


class Saves:
    """Has each file outside the folder judged at the next save, after a pause, and at the exit."""

    def __init__(self, root: Path, rank: int, ranks: int,
                 keep: Callable[[Saved | None], None] = lambda file: None) -> None:
        """Begins with no saves.

        keep: gets the rank's newest save outside the folder, or None once it saves inside.
        """
        self._keep = keep
        self._kept: Saved | None = None
        self._root, self._rank, self._judge = root, rank, Judge(root, rank, ranks)
        self._pid, self._lock = os.getpid(), locks.lock()
        self._first_step = self._last_step = channel.steps()
        self._suspects: list[Saved] = []
        self._steps_without_folder: set[int] = set()
        self._is_watching = self._has_told = False

    @contextlib.contextmanager
    def saving(self, target: object, kinds: set[str], unseen: str = WEIGHTS) -> Iterator[None]:
        """Notes where the enclosed save goes. unseen: what a file in the folder may also hold."""
        step, is_rank = channel.steps(), os.getpid() == self._pid
        if is_rank and step > self._last_step:
            self._last_step = step
            self.judge(step)
        yield
        if not is_rank or step == self._first_step:
            return
        found = locate(target)
        with self._lock:
            if not found:       # a buffer, which may go anywhere
                self._judge.kinds_inside |= kinds
            elif found[0].is_relative_to(self._root):
                if not self._judge.kinds_inside:
                    self._keep(None)
                self._judge.kinds_inside |= {*kinds, unseen}
            else:
                self._note_outside(Saved(*found, frozenset(kinds), step))

    def _note_outside(self, file: Saved) -> None:
        if file.kinds and not self._judge.kinds_inside and not (self._kept and (
                self._kept.step, self._kept.status.st_size) > (file.step, file.status.st_size)):
            self._kept = file
            self._keep(file)
        if self._rank == 0 and not self._root.exists():
            # The first save may lie in a temporary folder that the program then renames.
            self._steps_without_folder.add(file.step)
            if len(self._steps_without_folder) > 1:
                channel.notice(NOTICE, (
                    f"the program saves {file.path}, but checkpoint.folder is {self._root}, "
                    "which does not exist. Only that folder is copied, so a restart would start "
                    f"from the beginning. Write `{_folder_line(file)}` below `checkpoint`"))
        if self._has_told or not self._judge.is_suspect(file):
            return
        others = [each for each in self._suspects if each.path != file.path]
        self._suspects = sorted([*others, file], key=lambda each: bool(each.kinds))[-SUSPECTS_MAX:]
        if not self._is_watching:
            self._is_watching = True
            with contextlib.suppress(RuntimeError):     # Python is about to exit
                threading.Thread(target=self._watch, name="viaduct-saves", daemon=True).start()

    def _watch(self) -> None:
        while not self._has_told:
            step = channel.steps()
            time.sleep(SETTLE_S)
            with self._lock:
                self.judge(step)
                self._suspects = [file for file in self._suspects if file.step >= step]

    def judge(self, before_step: int = sys.maxsize) -> None:
        if os.getpid() != self._pid:
            return
        with self._lock, contextlib.suppress(WorldLost, channel.Refused):
            for file in self._suspects:
                if file.step < before_step and not self._has_told and (
                        complaint := self._judge.complaint(file, channel.steps() > file.step)):
                    self._has_told = True
                    channel.notice(INCOMPLETE, (
                        f"rank {self._rank} saves outside checkpoint.folder: {complaint}. No copy "
                        f"holds that file. Save it in {self._root}"))


def watch_writers(saves: Saves | Sighting) -> None:
    """Shows `saves` each save. Patches inner functions: programs import and pickle public ones."""
    current = threading.local()

    @contextlib.contextmanager
    def open_writer(original: Callable[..., Any], target: object) -> Iterator[Any]:
        current.kinds = set()
        with saves.saving(target, current.kinds), original(target) as writer:
            yield writer

    def save(original: Callable[..., Any], value: object, *more: Any, **named: Any) -> Any:
        if hasattr(current, "kinds"):
            current.kinds.update(kinds_in(value))
        return original(value, *more, **named)

    def save_to(original: Callable[..., Any], value: object, target: object,
                *more: Any, **named: Any) -> Any:
        with saves.saving(target, set(kinds_in(value))):
            return original(value, target, *more, **named)

    @contextlib.contextmanager
    def create_stream(original: Callable[..., Any], system: object, path: object,
                      mode: str) -> Iterator[Any]:
        writes = saves.saving(path, {WEIGHTS}, OPTIMIZER) if "w" in mode else None
        with writes or contextlib.nullcontext(), original(system, path, mode) as stream:
            yield stream

    patches.wrap("torch.serialization:_open_zipfile_writer", open_writer)
    patches.wrap("torch.serialization:_save", save, optional=True)
    for name in ("torch.serialization:_legacy_save", "safetensors.torch:serialize_file"):
        patches.wrap(name, save_to, optional=True)
    patches.wrap("torch.distributed.checkpoint.filesystem:FileSystem.create_stream", create_stream,
                 optional=True)


def install(root: Path, home: Path) -> None:
    """Watches the saves of this rank. home: the folder's state at this site."""
    own = place.from_environment()
    saves = Saves(root, own.rank, own.size,
                  lambda file: None if own.rank else unread.note_elsewhere(home, file))
    watch_writers(saves)
    atexit.register(saves.judge)
