"""Sees that the program reads its weights, and shows it the merged ones.

Hooks on the model would be pickled with it, so methods of the class are wrapped instead. To show
in vain costs one exchange, and does not change the training.
"""
from __future__ import annotations

import contextlib
import math
import os
import threading
import weakref
from collections.abc import Collection, Iterator, MutableMapping, Sequence
from typing import Any

import torch

from ... import patches
from ...common.tensors.local_shards import local, unwrap
from .. import channel
from ..group.observers import Observer, Treatment
from . import callers, storages
from .ddp import Function
from .models import Model, Models

MODULE = "torch.nn.modules.module:Module"
TAGGER_PRIORITY = -39       # before PyTorch's own; no two may be equal
LOOP_STEPS = 2              # a call that comes by then belongs to each step
REPEATS = 4                 # saves in so many steps in a row get a notice


class Saves(Observer):
    def __init__(self, models: Models) -> None:
        self._models, self._pid = models, os.getpid()
        self._thread = threading.local()
        self._averages: set[str] = set()        # lines that have got that notice
        self._streaks: dict[str, tuple[float, int]] = {}    # by line: newest sum, and in a row
        self._copies: weakref.WeakValueDictionary[int, torch.Tensor] = weakref.WeakValueDictionary()
        self._storages: dict[Model, storages.Storages] = {}
        self._first_read: MutableMapping[torch.nn.Module, int] = weakref.WeakKeyDictionary()
        patches.wrap(f"{MODULE}.state_dict", self._state_dict)
        patches.wrap(f"{MODULE}.load_state_dict", self._load_state_dict)
        patches.wrap(f"{MODULE}.named_parameters", self._named_parameters)
        patches.wrap(f"{MODULE}.train", self._train)
        patches.wrap("safetensors.torch:storage_ptr", self._storage_ptr)
        patches.wrap("peft.tuners.lora.model:LoraModel.merge_and_unload", self._state_dict)
        patches.wrap("torch.nn.parameter:Parameter.__deepcopy__", self._deepcopy)
        torch.serialization.register_package(TAGGER_PRIORITY, self._tag, lambda *_: None)

    def _is_idle(self) -> bool:
        return (torch.compiler.is_compiling() or not self._models.open
                or getattr(self._thread, "is_inside", False) or os.getpid() != self._pid)

    @contextlib.contextmanager
    def _outermost(self) -> Iterator[None]:
        self._thread.is_inside = True
        try:
            yield
        finally:
            self._thread.is_inside = False

    def _state_dict(self, original: Function, module: torch.nn.Module, *arguments: Any,
                    **keywords: Any) -> Any:
        """Shows the merged weights to state_dict(), or to another method that reads all weights."""
        if self._is_idle():
            return original(module, *arguments, **keywords)
        with self._outermost():
            for model in self._models.holding(module):
                self._save(model)
            self._look_for_average(module)
            return original(module, *arguments, **keywords)

    def _load_state_dict(self, original: Function, module: torch.nn.Module, *arguments: Any,
                         **keywords: Any) -> Any:
        for model in self._models.holding(module):
            self._models.open[model].was_loaded = True
        return original(module, *arguments, **keywords)

    def _tag(self, storage: Any) -> None:
        """Shows merged weights to torch.save and pickle, which first ask where a storage lies."""
        if self._is_idle() or self._save_storage(storage.data_ptr()):
            return
        for model, known in self._storages.items() if storage.data_ptr() else ():
            if threading.get_ident() == model.thread:
                known.mend_copy(storage)
        name = storage.data_ptr() and storages.twin_in(storage, list(self._models.open.values()))
        if name and callers.line() not in self._averages:
            self._averages.add(callers.line())
            channel.notice("local-steps/average", f"{callers.line()} saves a tensor that resembles "
                           f"'{name}', and is not merged. If it is a moving average, it follows "
                           "this site's weights, and differs a little between the sites.")

    def _storage_ptr(self, original: Function, tensor: torch.Tensor) -> Any:
        """Does what _tag() does for safetensors, which also asks where each storage lies."""
        if not self._is_idle() and storages.address(tensor):
            self._tag(local(tensor).untyped_storage())
        return original(tensor)

    def _train(self, original: Function, module: torch.nn.Module, mode: bool = True) -> Any:
        if mode or self._is_idle():
            return original(module, mode)
        with self._outermost():
            if not any(frame.f_code.co_name == "_call_impl" for frame in callers.frames()):
                for model in self._models.holding(module):
                    self._models.evaluates(model, unwrap(module) is unwrap(model.module))
            return original(module, mode)

    def _deepcopy(self, original: Function, parameter: torch.Tensor, memo: Any) -> Any:
        is_trained = not self._is_idle() and self._save_storage(storages.address(parameter))
        copy = original(parameter, memo)
        if is_trained:
            self._copies[id(copy)] = copy
        return copy

    def _save_storage(self, address: int) -> bool:
        found = False
        self._storages = {model: self._storages.get(model) or storages.Storages(rounds)
                          for model, rounds in self._models.open.items()}
        for model, known in self._storages.items() if address else ():
            if names := known.names_at(address):
                self._save(model, names)
                found = True
        return found

    def _save(self, model: Model, only: Collection[str] | None = None) -> None:
        rounds, line = self._models.open[model], callers.line()
        if threading.get_ident() != model.thread:
            if not rounds.is_shown:
                channel.notice("local-steps/thread", f"{line} reads the weights in another thread "
                               "than the one that trains, and gets only this site's newest local "
                               "steps. Copy state_dict() in the thread that trains.")
            return
        self._models.show(model, saves=True, only=only)
        sums = rounds.peers.position.sums
        newest, count = self._streaks.get(line, (0, 0))
        if sums != newest:
            self._streaks[line] = sums, count + 1 if sums == newest + 1 else 1
        if self._streaks.get(line) == (sums, REPEATS):
            channel.notice("local-steps/reads", f"{line} reads the model's state in each step, so "
                           "the weights cross the link in each step. Save less often; for a moving "
                           "average, read parameters() instead of state_dict().")

    def _look_for_average(self, saved: torch.nn.Module) -> None:
        """Tells of a model's twin that was there during its steps, and copies no merged weights."""
        self._note_read(saved)
        for model in self._models.open:
            trained = unwrap(model.module)
            for twin in saved.modules():
                if (type(twin) is type(trained) and not self._models.holding(twin)
                        and self._first_read.get(twin, math.inf) < channel.steps()
                        and not any(id(p) in self._copies for p in twin.parameters())
                        and [p.shape for p in twin.parameters()]
                        == [p.shape for p in trained.parameters()]):
                    self._averages.add(callers.line())
                    channel.notice("local-steps/average", f"{callers.line()} reads a second "
                                   f"{type(twin).__name__}, which is not merged. If it is a moving "
                                   "average, it follows this site's weights, and differs a little "
                                   "between the sites.")

    def _note_read(self, module: torch.nn.Module) -> None:
        if module not in self._first_read:
            for inner in module.modules():
                self._first_read.setdefault(inner, channel.steps())

    def _named_parameters(self, original: Function, module: torch.nn.Module, *arguments: Any,
                          **keywords: Any) -> Any:
        if not torch.compiler.is_compiling() and keywords.get("recurse", True):
            self._note_read(module)
            self._guess(module)
        return original(module, *arguments, **keywords)

    def crosses(self, ranks: Sequence[int], call: str, size_bytes: int,
                treatment: Treatment | None) -> None:
        if "barrier" in call:
            self._guess(None)

    def _guess(self, module: torch.nn.Module | None) -> None:
        """Shows the merged weights to a read that does not come in each step.

        It may be a save that copies the parameters one by one, or lie behind the training loop.
        A barrier counts only the first time, because it reads nothing itself.
        """
        if self._is_idle():
            return
        models = [model for model in (self._models.open if module is None
                                      else self._models.holding(module))
                  if model.is_at_rest and not model.is_in_step]
        # In a forward pass, FSDP2 must keep what it has gathered.
        if not models or any(frame.f_code.co_name == "_call_impl" for frame in callers.frames()):
            return
        way = callers.stack()
        for model in models:
            before, was_rare = model.reads.get(way, (None, False))
            if before == model.steps or (module is None and before is not None):
                continue
            is_rare = model.steps > (LOOP_STEPS if before is None else before + 1)
            model.reads[way] = model.steps, is_rare
            if is_rare or was_rare:     # a last save may follow a regular one
                self._models.open[model].show(saves=module is not None)
