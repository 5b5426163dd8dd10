"""What viaduct.join returns to the user's script when the spec asks for a smaller model."""
from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from typing import Any, NoReturn

import torch

from ..common.tensors import generators
from ..common.tensors.inventory import gpus_of
from ..common.tensors.local_shards import is_distributed
from ..compress.needs import ExportError
from ..errors import exit_now
from ..loop import joining
from ..loop.phases.base import ShortRun
from ..loop.phases.export import set_stance
from ..loop.run import Run
from ..loop.stepping.batches import Feeds
from . import wishes
from .channels import size_of
from .export import StudentExport
from .recover import Lesson, batches_of_pass, recover
from .script import Script
from .student import cuts_of
from .task import Task, clone

TRIAL_PARAMETERS = 200_000_000      # a trial takes the memory of three more such models


def join(model: torch.nn.Module, state: Mapping[str, Any] | None,
         options: Mapping[str, Any]) -> Run:
    """For a spec that has a teacher."""
    phase = os.environ.get("VIADUCT_PHASE")
    if phase == "probe":
        raise ExportError("`viaduct plan` cannot measure a recovery run. Plan the first run")
    return (StudentExport if phase == "export" else SecondRun)(model, state, options)


class _Feeds(Feeds):
    run: FirstRun

    def delivered(self, batch: Any) -> None:
        super().delivered(batch)
        self.run.delivered(batch)


class FirstRun(Script):
    """Trains the teacher. Its first step tries the recovery, so that a refusal costs no training.
    """

    def __init__(self, model: torch.nn.Module, state: Mapping[str, Any] | None,
                 **options: Any) -> None:
        self.begin_notes(model, wishes.from_environment())
        super().__init__(model, state, **options)
        self._feeds = feeds = self._new_feeds(_Feeds)
        feeds.run, self._tries = self, self.step == 0
        self.check_site()
        # A hook would change what the compiler makes of the training.
        self._is_small = size_of(model) <= TRIAL_PARAMETERS and not any(
            map(is_distributed, model.parameters())) and not any(
            hasattr(each, "_orig_mod") or getattr(each, "_compiled_call_impl", None)
            or isinstance(each, torch.jit.ScriptModule) for each in model.modules())

    def delivered(self, batch: Any) -> None:
        if self._tries and self.call is None:
            self._batch = batch
            if self._is_small:
                self.watch()

    def average(self, *args: Any, **options: Any) -> None:
        self.stop_watching()
        super().average(*args, **options)
        if self._tries:
            gpus = gpus_of(self.model.parameters())
            self._tries, numbers = False, generators.get(gpus)
            with torch.enable_grad(), _without_autocast():
                self._try()
            generators.put(numbers, gpus)
            self._batch = self.call = None

    def _try(self) -> None:
        self.loader_arguments()
        if not self.wishes.steps:
            batches_of_pass(next(loader for loader, _ in self._asked if loader.samples))
        cuts_of(self.module, self.wishes, self.options.get("student"))
        if self._is_small:
            try_lesson(self.task(clone(self.module), [self._batch]), self.wishes)


def try_lesson(task: Task, wanted: wishes.Wishes) -> None:
    lesson = Lesson(task, wanted)
    lesson.maker.choose(None)
    lesson.backward(task.samples[0])


def _without_autocast() -> Any:
    return torch.autocast("cuda" if torch.is_autocast_enabled("cuda") else "cpu", enabled=False)


class SecondRun(Script, ShortRun):
    """The script runs up to its first average() without the other sites, as for the export. The
    recovery script then takes the process over, and never returns."""

    def __init__(self, model: torch.nn.Module, state: Mapping[str, Any] | None,
                 options: Mapping[str, Any]) -> None:
        self.begin_notes(model, wishes.from_environment())
        ShortRun.__init__(self, model, state, options)
        self._joined: Run | None = None

    def delivered(self, batch: Any) -> None:
        self._batch = batch

    def step_begins(self) -> None:
        set_stance("force_eager")
        self.watch()

    def average(self, *_: Any, **__: Any) -> None:
        self.finish()

    def finish(self) -> NoReturn:
        """Neither an error nor the end reaches the script, whose clean-up may save its model."""
        self.stop_watching()
        set_stance("default")
        code = 1
        try:
            with torch.enable_grad(), _without_autocast():
                self._take_over()
            code = 0
        except SystemExit as stop:
            code = stop.code if isinstance(stop.code, int) else int(stop.code is not None)
        except BaseException as why:
            sys.excepthook(type(why), why, why.__traceback__)
        if self._joined and not self._joined._left:
            self._joined._on_exit(os.getpid())
        exit_now(code)

    def _take_over(self) -> None:
        mark = self.load_teacher()
        recover(self.task(self.module), self.wishes, self._join, self.loader_arguments(), mark)

    def _join(self, model: torch.nn.Module, **options: Any) -> Run:
        del os.environ[wishes.VARIABLE], os.environ["VIADUCT_PHASE"]
        self._joined = joining.join(model, **options)
        return self._joined
