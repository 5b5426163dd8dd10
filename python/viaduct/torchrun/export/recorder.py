"""In the program: records the models that train, at the first step and at each save.

A final save may be the last thing that a model lives to see, so the record is taken while the
program writes. Nothing here calls a collective, and no error reaches the program.

An error only ends the recording, with the notice `no_record`, because the training is worth more
than the comparison.
"""
from __future__ import annotations

import contextlib
import os
import re
import sys
import threading
import weakref
from pathlib import Path
from typing import Any, Callable

from ... import patches
from ...common.record import format as record
from ...common.record.live import Models
from .. import channel

# With the position of the file among their arguments.
WRITERS = {"torch.serialization:_open_zipfile_writer": 0, "safetensors.torch:serialize_file": 1}
_TUNER = "peft.tuners.tuners_utils:BaseTuner"
_NO_WEIGHTS = re.compile(r"optim|scheduler|scaler|rng_state|random_state|training_args")
SEARCHES_MAX = 64       # a program may make an optimizer in each step


class Recorder:
    """Records the models of one rank. store(data) gets the record after each change."""

    def __init__(self, rank: int, is_alone: bool, store: Callable[[bytes], None],
                 steps: Callable[[], int] = channel.steps) -> None:
        self._rank, self._is_alone, self._store, self._steps = rank, is_alone, store, steps
        self._models = Models()
        self._optimizers: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._looks: list[record.Look] = []
        self._marks: list[float] = []
        self._thread = 0, 0     # the process and the thread that train
        self._step = -1         # of the last look
        self._searches = 0
        self._is_off = False

    def before_step(self, optimizer: Any) -> None:
        """Searches a new optimizer's models. None: the program updates its weights by hand."""
        if self._searches if optimizer is None else id(optimizer) in self._optimizers:
            return
        if not self._searches:
            self._thread = os.getpid(), threading.get_ident()
        if optimizer is not None:
            self._optimizers[id(optimizer)] = optimizer
        if self._searches < SEARCHES_MAX:
            self._guarded(lambda: self._search(optimizer))

    def _search(self, optimizer: Any) -> None:
        if optimizer is None or not self._models.add_optimizer(optimizer):
            self._searches += 1
            self._models.search()
            self._look()
            self._step = -1     # this step is still to come

    def at_save(self, is_new: bool = False) -> None:
        """Records the models. is_new: weights that may just have changed will be written now."""
        if self._searches and (is_new or self._step != self._steps()):
            self._guarded(self._look)

    def at_exit(self) -> None:
        if not hasattr(sys, "last_value"):      # after an error, a GPU may never answer
            self.at_save()

    def _guarded(self, action: Callable[[], None]) -> None:
        if self._is_off or self._thread != (os.getpid(), threading.get_ident()):
            return
        self._is_off = True     # a signal handler may save meanwhile
        try:
            action()
        except Exception as why:
            self._thread = 0, 0
            with contextlib.suppress(Exception):
                self._note([], [])      # so that no later save is compared with an old look
            with contextlib.suppress(Exception):
                channel.notice("no_record", "the export cannot be compared with the model that "
                               f"trains: {type(why).__name__}: {why}. "
                               "Check the exported model yourself")
        finally:
            self._is_off = False

    def _look(self) -> None:
        models = self._models.describe()
        mark = None if self._is_alone else self._models.mark()
        self._note(models, self._marks if mark is None else [(self._marks or [mark])[0], mark])

    def _note(self, models: list[record.Model], marks: list[float]) -> None:
        looks, step = self._looks, self._steps()
        if models != (looks[-1].models if looks else []):
            looks = [*looks[:-1], *(each._replace(until=self._step) for each in looks[-1:]),
                     record.Look(step, -1, models)][-record.LOOKS_MAX:]
        self._step = step
        if looks and (looks is not self._looks or marks != self._marks):
            self._store(record.encode(record.Record(self._rank, looks, marks)))
        self._looks, self._marks = looks, marks

    def watch_merges(self) -> None:
        """Watches PEFT's merges, the first of which may come before the first step."""
        def noting(note: Callable[[Any], None]) -> Callable[..., Any]:
            def call(original: Callable[..., Any], tuner: Any, *more: Any, **keywords: Any) -> Any:
                with contextlib.suppress(Exception):    # the export then sees changed weights
                    note(tuner)
                return original(tuner, *more, **keywords)
            return call

        merges = self._models.merges
        patches.wrap(f"{_TUNER}.merge_adapter", noting(merges.before_merge), optional=True)
        patches.wrap(f"{_TUNER}.unmerge_adapter", noting(merges.before_unmerge), optional=True)

    def watch_writers(self, is_inside: Callable[[object], object]) -> None:
        """Records before weights are written. is_inside(path): it lies in checkpoint.folder."""
        def before(target: object) -> None:
            path = target if isinstance(target, (str, os.PathLike)) else getattr(target, "name", 0)
            if not isinstance(path, (str, os.PathLike)):    # Lightning writes into memory first
                self.at_save()
            elif not _NO_WEIGHTS.search(Path(path).name) and is_inside(path):
                self.at_save(is_new=path is target)     # a stream gets one call for each tensor

        def writes_to(at: int) -> Callable[..., Any]:
            def call(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
                with contextlib.suppress(OSError, ValueError, TypeError):
                    before(arguments[at] if arguments[at:] else None)
                return original(*arguments, **keywords)
            return call

        for name, at in WRITERS.items():
            patches.wrap(name, writes_to(at), optional=True)
