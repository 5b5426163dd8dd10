"""Attaches the folder to a program: the step hooks, the order of calls, and state beside a save."""
from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import os
import weakref
import zlib
from collections.abc import MutableMapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Callable

from ... import patches
from ...common.messages.place import Place, from_environment
from .. import channel
from ..export import outlook
from ..group.observers import Order, observe
from .discovery import elsewhere
from .exchange.journal import Journal, home_of
from .files import names, stored
from .live import board
from .program import direct_calls, jobs, missing, writes
from .program.background import Background
from .program.ordering import Ordering
from .program.watcher import Chunks, Watcher

if TYPE_CHECKING:
    from ..divergence import Weights
    from ..export.recorder import Recorder

PARTS_MAX = 1024     # of one step
SAMPLED_TENSORS, SAMPLED_WEIGHTS = 16, 32      # of an optimizer, and of each of those

_extras: dict[str, Chunks] = {}
_journals: list[Journal] = []
_attached: list[Place] = []
_steps: list[Steps] = []


def _journal_of(place: Place) -> Journal | None:
    journal = Journal.latest(home_of(place.sites[place.site].name))
    return journal if journal and journal.start.number == place.start else None


@functools.cache
def _journal() -> Journal | None:
    return _journal_of(from_environment())


def root() -> Path | None:
    """Returns the path of checkpoint.folder, if the spec has one."""
    return journal.root if "VIADUCT_RUN" in os.environ and (journal := _journal()) else None


def is_log(path: str) -> bool:
    return names.is_log(path) or bool((journal := _journal()) and path in journal.logs())


def after_last_step() -> None:
    """Does what the next step would do, for a rank that ends just after a save."""
    for steps in _steps:
        steps.at_exit()


def saves_in_background() -> bool:
    return any(steps.watcher and steps.watcher.background.awaited()[0] for steps in _steps)


def note_signal() -> None:
    """Notes a signal within a step, because a save by its handler needs a proof of its own."""
    for steps in _steps:
        if steps.watcher and channel.is_stepping():
            steps.watcher.before_end()


def keep(name: str, chunks: Chunks) -> None:
    """Puts state into the copy of each save. Ranks that give the same name have the same state.

    chunks is called before the first step after a save of this site, and at the exit.
    """
    if not stored.EXTRA_NAME.fullmatch(name):
        raise ValueError(f"state in a copy cannot have the name {name!r}")
    _extras[name] = chunks


def kept(name: str) -> bytes | None:
    """Returns the state of this name in the copy from which this start resumes, or None.

    Newer copies replace that copy, so call it early.
    """
    if not _journals or not _journals[0].start.resumed:
        return None
    copy = stored.Copy(_journals[0].start.resumed)
    return b"".join(copy.read(copy.extras[name])) if name in copy.extras else None


def _part(optimizer: Any) -> tuple[int, int]:
    """Identifies a part of a step by its optimizer and its first parameter.

    DeepSpeed calls one optimizer several times in a step, each time with other parameters.
    """
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            return id(optimizer), id(parameter)
    return id(optimizer), 0


def _weight_count(optimizer: Any) -> int:
    """Counts the optimizer's weights, but not frozen ones, which the save of an adapter lacks."""
    from torch.nn.parameter import is_lazy
    return sum(each.numel() for group in getattr(optimizer, "param_groups", ())
               for each in group["params"]
               if not is_lazy(each) and (each.requires_grad or each.grad is not None))


def _weights_checksum(optimizer: Any) -> int:
    """Returns a CRC of a sample of this rank's trained weights, or 0. It waits once for a GPU."""
    import torch

    from ...common.tensors.hashes import bytes_of
    with contextlib.suppress(RuntimeError, TypeError, ValueError):
        own = [getattr(each, "_local_tensor", each) for group in getattr(
            optimizer, "param_groups", ()) for each in group["params"] if each.requires_grad]
        plain = [each.data for each in own if type(each) in (torch.Tensor, torch.nn.Parameter)
                 and each.device.type not in ("meta", "xla") and each.untyped_storage().nbytes()]
        if chosen := plain[::len(plain) // SAMPLED_TENSORS + 1]:
            return zlib.crc32(bytes_of(torch.cat([
                each.real.reshape(-1)[::each.numel() // SAMPLED_WEIGHTS + 1]
                .to(chosen[0].device).float() for each in chosen])))
    return 0


class Steps:
    """Counts the program's steps, and lets the watcher look at the folder before each.

    Several optimizers that step in turn, or inside each other, make one step.
    """

    def __init__(self, watch: Callable[[], Watcher | None] = lambda: None,
                 calls: Callable[[], int] = int) -> None:
        """Begins without a watcher.

        `watch` makes it at the first step, so a process that only launches has none.
        """
        self._watch, self._calls, self.pid = watch, calls, 0
        self.watcher: Watcher | None = None
        self.weights: Weights | None = None
        self.recorder: Recorder | None = None
        self.has_optimizer: bool | None = None
        self.must_tell = self.has_gradients = self.checks_export = False
        self._done: MutableMapping[tuple[int, int], object] = weakref.WeakValueDictionary()
        self._is_open = False

    def before(self, optimizer: object, *_: object) -> None:
        self.has_optimizer = True
        if self._only_prepares(optimizer):
            return
        if self.weights:
            self.weights.add_optimizer(optimizer)
        if self.recorder:
            self.recorder.before_step(optimizer)
        is_further = 0 < len(self._done) < PARTS_MAX and _part(optimizer) not in self._done
        if self._is_open or is_further:
            return
        self._done.clear()
        self._is_open = self._look(optimizer)

    def _only_prepares(self, optimizer: Any) -> bool:
        """Returns whether this step only creates the optimizer's state.

        torch.distributed.checkpoint does that by a step with the rate 0.
        """
        return not (self.has_gradients or self.pid) and bool(optimizer.param_groups) and all(
            group.get("lr", 1) == 0 for group in optimizer.param_groups)

    def _look(self, optimizer: Any = None) -> bool:
        """Lets the watcher note the folder's state before a step.

        Returns False in a fork of the process that trains.
        """
        if not self.pid:
            self.pid, self.watcher = os.getpid(), self._watch()
            if self.watcher:
                self.watcher.rests.start()
            if self.checks_export:
                outlook.tell()
        if self.must_tell and self.has_gradients:   # a loader may step first, to make the state
            self.must_tell = channel.ask("first_step", weight_count=_weight_count(optimizer),
                                         checksum=_weights_checksum(optimizer))
        if os.getpid() != self.pid:
            return False
        if self.watcher:
            self.watcher.before_step(channel.steps(), self._calls(), self._check_save)
            if self.must_tell and self.has_gradients:   # it may overwrite an unread save
                self.watcher.rests.suspend()
        if self.weights:
            self.weights.look(channel.steps())
        return True

    def _check_save(self) -> None:
        if self.recorder:
            self.recorder.at_save()
        if self.must_tell:
            channel.ask("has_saved")
        if self.weights:
            self.weights.look(channel.steps(), has_saved=True)

    def before_backward(self, optimizer_class: type, outputs: object = None) -> None:
        """Counts a backward pass as a step if the program has no optimizer.

        Such a program updates its weights by hand.
        """
        if self.has_optimizer is None:
            self.has_optimizer = any(issubclass(type(each), optimizer_class)
                                     for each in gc.get_objects())
        if not self.has_optimizer and self.weights:
            self.weights.add_leaves(outputs)
        if not self.has_optimizer and self.recorder:
            self.recorder.before_step(None)
        if not self.has_optimizer and self._look():
            channel.stepped()

    def after(self, optimizer: object, *_: object) -> None:
        if self.pid:
            self._done[_part(optimizer)] = optimizer
        if self._is_open:
            self._is_open = False
            channel.stepped()

    def at_exit(self) -> None:
        if os.getpid() != self.pid:
            return
        if self.recorder:
            self.recorder.at_exit()
        if self.watcher:
            self.watcher.write_extras(channel.steps())
            self.watcher.before_end()
        if self.weights:
            with contextlib.suppress(RuntimeError):     # a GPU's error may be the cause of the exit
                self.weights.finish(channel.steps())


def _weights(rank: int, journal: Journal | None) -> Weights:
    from ..divergence import Turns, Weights
    told = Turns()

    def tell(turns: Turns, awaited: int) -> None:
        if journal:
            journal.set_checks(rank, turns, awaited)
        for step, has_nan in turns[len(told):]:
            told.append((step, has_nan))
            channel.ask("weights", step=step, has_nan=has_nan)

    return Weights(channel.HAD_NAN in os.environ, tell, channel.steps)


def _recorder(place: Place, journal: Journal) -> Recorder:
    from ..export.recorder import Recorder
    recorder = Recorder(place.rank, place.size == 1,
                        functools.partial(journal.set_record, place.rank))
    recorder.watch_writers(functools.partial(writes.inside, journal.root))
    recorder.watch_merges()
    return recorder


def order_calls(place: Place) -> None:
    """Lets the calls of a rank's child order the files. That process counts no steps."""
    if channel.VARIABLE in os.environ and (journal := _journal_of(place)):
        observe(Order.FOLDER, Ordering(place, journal, is_rank=False))


def attach(place: Place) -> None:
    """Installs the hooks that count steps and watch the folder, once per process.

    A world of one rank may never make a process group.
    """
    import torch
    from torch.optim.optimizer import (
        Optimizer,
        register_optimizer_step_post_hook,
        register_optimizer_step_pre_hook,
    )

    if channel.VARIABLE not in os.environ or _attached:
        return
    _attached.append(place)
    steps = Steps()
    if journal := _journal_of(place):
        _journals.append(journal)
        ordering = Ordering(place, journal)
        observe(Order.FOLDER, ordering)
        background, pid = Background(journal, place.rank, os.environ[channel.VARIABLE]), os.getpid()
        steps = Steps(lambda: Watcher(_journals[0], place.rank, _extras, background),
                      lambda: ordering.calls)
        jobs.install(lambda: background if os.getpid() == (steps.pid or pid) else None)
        steps.must_tell = steps.checks_export = place.rank == 0
        if not writes.is_preloaded():
            with contextlib.closing(board.Board(os.environ[board.VARIABLE], 0)) as node:
                node.ask("unloaded")
                node.ask("read", 0)
            writes.listen(journal.root,
                          functools.partial(writes.note, os.environ[channel.VARIABLE]))
        elsewhere.install(journal.root, home_of(place.sites[place.site].name))
        direct_calls.install(journal.root)
        steps.recorder = _recorder(place, journal)
        os.environ[board.BELOW_RANK] = "1"
    steps.weights = _weights(place.rank, journal)
    # torch.compiler.disable would import the compiler, which takes seconds.
    # It sets an attribute, which a method cannot have.
    register_optimizer_step_pre_hook(torch._disable_dynamo(lambda *given: steps.before(*given)))
    register_optimizer_step_post_hook(torch._disable_dynamo(lambda *given: steps.after(*given)))
    count_pass = torch._disable_dynamo(lambda outputs: steps.before_backward(Optimizer, outputs))

    def backward(original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        steps.has_gradients = True
        if not steps.has_optimizer:
            count_pass(arguments[0] if arguments else keywords.get("tensors"))
        original(*arguments, **keywords)

    patches.wrap("torch.autograd:backward", backward)
    _steps.append(steps)
    atexit.register(steps.at_exit)
    if len(place.sites) > 1:
        missing.install()
