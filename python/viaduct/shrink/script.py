"""Learns the task from the user's script: from its calls of the run, and from its first step."""
from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any

import torch

from ..common.native import hdf5
from ..common.tensors import hashes
from ..common.tensors.local_shards import is_distributed, make_plain, reshard, unwrap
from ..compress.batches import default_inputs, to_cpu, values_of
from ..compress.needs import ExportError
from ..compress.questions import tokens_at
from ..loop.data.loader import Loader
from ..loop.data.options import UNSET
from ..loop.phases.export import OneReader, restore_modules
from ..loop.phases.model_call import Call
from ..loop.run import Run
from .task import Task, plain
from .wishes import Wishes

SAMPLES, TOKENS = 128, 1024     # importance is measured on the first batches that reach either


def resized(asked: dict[str, Any], loader: Loader, batch: int | None) -> dict[str, Any]:
    """asked: the arguments that have made the loader. batch: export.recover.batch."""
    if not batch:
        return asked
    if loader.batch_size is None:
        raise ExportError("export.recover.batch cannot change batches that the script's "
                          "data set or batch sampler makes. Remove that key")
    asked = {**asked, "batch_size": batch}
    if asked.get("batch_sampler") is not None:
        asked.update(sampler=asked["batch_sampler"].sampler, batch_sampler=None,
                     drop_last=loader.drop_last)
    return asked


class Script(Run):
    """Comes before a kind of Run among the bases, and notes what the script tells it."""

    def begin_notes(self, model: torch.nn.Module, wishes: Wishes) -> None:
        self.model, self.wishes = model, wishes
        self.options: dict[str, Any] = {}
        self.call: Call | None = None
        self._batch: Any = None
        self._asked: list[tuple[Loader, dict[str, Any]]] = []
        self._hooks: list[Any] = []
        self._autocasts = False

    def export(self, **options: Any) -> None:
        super().export(**options)
        self.options = options

    def loader(self, data: Any, batch_size: int | None = UNSET, shuffle: bool | None = None,
               seed: int | None = None, **options: Any) -> Loader:
        loader = super().loader(data, batch_size, shuffle, seed, **options)
        self._asked.append((loader, {"data": data, "batch_size": batch_size, "shuffle": shuffle,
                                     "seed": seed, **options}))
        return loader

    # ---- the first step ----
    def watch(self) -> None:
        model = unwrap(self.model)
        self._hooks = self._hooks or [
            model.register_forward_pre_hook(self._called, prepend=True, with_kwargs=True),
            *(each.register_forward_pre_hook(self._computes) for each in model.modules()
              if isinstance(each, (torch.nn.Linear, torch.nn.Conv2d, torch.nn.Embedding)))]

    def stop_watching(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def _called(self, model: torch.nn.Module, args: Any, kwargs: Any) -> None:
        if self.call is None and torch.is_grad_enabled():       # else it is an evaluation
            self.call = Call(model, args, kwargs, self._batch)

    def _computes(self, *_: Any) -> None:
        self._autocasts |= torch.is_autocast_enabled("cpu") or torch.is_autocast_enabled("cuda")

    # ---- what follows from it ----
    @property
    def module(self) -> torch.nn.Module:
        """What the export writes, and so the teacher."""
        named = self.options.get("module")
        return unwrap(self.model if named is None else named)

    def check_site(self) -> None:
        site = self._site
        if site.data_size != site.size:
            raise ExportError("the recovery needs the whole model on each rank, and this script "
                              "divides it by tensor or pipeline parallelism. Train without "
                              "export.shrink, export.prune and export.quantize.aware")

    def loader_arguments(self) -> dict[str, Any]:
        """The arguments of run.loader for the batches that the first step has read."""
        loader, asked = next((each for each in self._asked if each[0].samples), (None, {}))
        if loader is None:
            raise ExportError("the recovery deals the training data to the ranks itself, so the "
                              "script must read it by run.loader(...)")
        # The order of a Trainer or of Accelerate belongs to their loop.
        batches = getattr(loader.recipe.chooser, "undealt", None)
        if batches is not None:
            asked = {**asked, "batch_size": UNSET, "sampler": None, "batch_sampler": batches,
                     "seed": self._settings.seed}
        return resized(asked, loader, self.wishes.batch)

    def task(self, teacher: torch.nn.Module, batches: Any = None) -> Task:
        """teacher: `module` or a copy, which is changed. batches: by default the first ones."""
        options, constants = self.options, dict[str, Any]()
        inputs = options.get("inputs")
        if not inputs and self.call and type(self.module) is type(unwrap(self.model)):
            self.call.example()     # refuses arguments that are no tensors
            inputs, constants = self.call.inputs, self.call.constants
        elif not inputs and options.get("module") is None:
            raise ExportError("the first step does not call the model as a whole, so its inputs "
                              "are not known. Say what to shrink, before the loop: "
                              "run.export(module=..., inputs=...)")
        halves = any(p.dtype in (torch.bfloat16, torch.float16) for p in teacher.parameters())
        bf16 = {"auto": halves or self._autocasts, "bf16": True}.get(self.wishes.precision, False)
        teacher = plain(teacher)
        inputs = inputs or (lambda batch: default_inputs(teacher, batch))
        samples, rows, tokens = [], 0, 0
        for batch in batches or Loader(OneReader(self._settings.seed), **self.loader_arguments()):
            samples.append(to_cpu(batch))
            given = values_of(inputs(samples[-1]))
            at = tokens_at(given)
            rows, tokens = rows + len(given[0]), tokens + (0 if at is None else given[at].numel())
            if rows >= SAMPLES or tokens >= TOKENS:
                break
        if not samples:
            raise ExportError("the training data has no batch of this size. Lower "
                              "export.recover.batch")
        task = Task(teacher, inputs, constants, samples, options.get("loss"),
                    options.get("student"), self._settings.seed, bf16)
        try:
            task.answer(teacher)
        except Exception as why:        # whatever a model raises for inputs that are not its own
            raise ExportError(
                f"the model cannot be called with a batch ({type(why).__name__}: {why}). Say how "
                "your loop calls it: run.export(inputs=lambda batch: (batch[0].flatten(1),))"
            ) from why
        return task

    def load_teacher(self) -> str:
        """Collective. Makes `module` whole, with the trained weights. Returns a hash of those."""
        self.check_site()
        self._parts.weights.close()
        folder = self.wishes.teacher_folder()
        if self._site.rank == 0:
            hdf5.verify(folder)
        others = restore_modules(self._site, self.model, self.state, self.module, folder)
        trained = unwrap(self.model)
        restored = [trained, *others.values()]
        for each in restored:
            _make_whole(each)
        _fill_copy(self.module, restored)
        marks = [hashes.box_hash(p.detach(), (0,) * p.dim()) for p in trained.parameters()]
        return hashlib.sha256(json.dumps(marks).encode()).hexdigest()


def _make_whole(model: torch.nn.Module) -> None:
    reshard(model)
    wholes = {name: p.full_tensor().detach() for name, p in model.named_parameters()
              if is_distributed(p)}
    make_plain(model)
    for name, tensor in wholes.items():
        model.get_parameter(name).data = tensor


def _fill_copy(module: torch.nn.Module, restored: list[torch.nn.Module]) -> None:
    """As in the export: a copy of the model that the state does not name gets the weights."""
    known = {id(p) for each in restored for p in each.parameters()}
    strangers = [p for p in module.parameters() if id(p) not in known]
    weights: Mapping[str, Any] = restored[0].state_dict()
    if strangers and set(module.state_dict()) == set(weights):
        module.load_state_dict(weights)
    elif any(p.requires_grad for p in strangers):
        raise ExportError("the module of run.export(module=...) has parameters that the run did "
                          "not train, and other names than the model. Build it around the model's "
                          "own modules, or name it in state=.")
