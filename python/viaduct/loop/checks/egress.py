"""With a restricted source: refuses values of the script that would carry samples to other sites.

Named state is part of each checkpoint, and gathered values and the names of metrics reach all
sites. This guards against accidents. A script that wants to can always encode data as numbers.

It does not search errors and state for samples, because a sample has too many forms, such as
tokens, crops and escapes.
"""
from __future__ import annotations

import contextlib
import numbers
import random
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

import torch

from ...common.tensors.inventory import MAX_DEPTH, accessors_of, fields_of
from ...consistency import facts
from ..errors import SourceError

WORD = re.compile(r"[^\W\d_]+|\d{4,}")      # a shorter number may count layers or epochs
ITEMS_MAX = 64      # of a dict; a larger one is a table
TRAINING_STATE = (torch.nn.Module, torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler,
                  torch.nn.Parameter, torch.Generator, random.Random)
STATE_MODULES = ("numpy.random", "torch.amp.", "torch.cuda.amp.", "timm.scheduler.",
                 "torch.distributed.fsdp.sharded_grad_scaler")
Parts = Callable[[], Iterable[tuple[str, object]]]


class Egress:
    """A text may leave if its words are in the script's files, which all sites have."""

    def __init__(self, known: Iterable[str]) -> None:
        """known: further texts that all sites have."""
        self._words = {word for text in known for word in WORD.findall(text)}
        for path in facts.script_paths().values():
            with contextlib.suppress(OSError):
                self._words.update(WORD.findall(Path(path).read_text(errors="replace")))
        self.shareable: set[str] = set()
        #: For an adapter's entries of the state: the named parts that the script can fill.
        self.parts: dict[str, Parts] = {}

    def allow_words(self, text: str) -> None:
        self._words.update(WORD.findall(text))

    def _is_known(self, text: str) -> bool:
        return self._words.issuperset(WORD.findall(text))

    def is_plain(self, value: object, depth: int = 0) -> bool:
        """An empty list fails too, so that the refusal comes before the first step."""
        if value is None or isinstance(value, (numbers.Number, *TRAINING_STATE)) or type(
                value).__module__.startswith(STATE_MODULES):
            return True
        if isinstance(value, str):
            return self._is_known(value)
        if isinstance(value, torch.Tensor):
            return value.dim() == 0
        if isinstance(value, (list, tuple)):
            return bool(value) and all(isinstance(item, TRAINING_STATE) for item in value)
        accessors = accessors_of(value)
        inner = value if isinstance(value, dict) else (
            accessors[0]() if accessors else fields_of(value))
        return isinstance(inner, Mapping) and len(inner) <= ITEMS_MAX and depth < MAX_DEPTH and all(
            self.is_plain(each, depth + 1) for pair in inner.items() for each in pair)

    def check_state(self, named: Mapping[str, object]) -> None:
        """Before each seal."""
        for key, value in named.items():
            if key in self.parts:
                self._check_parts(key)
                continue
            self.check_texts("state=", key)
            if key not in self.shareable and not self.is_plain(value):
                raise SourceError(
                    f"'{key}' in state= could hold samples, and checkpoints go to all sites and "
                    "stores. With a restricted source, name only modules, optimizers, schedules "
                    "and dicts of numbers. If it never holds a sample, say so: "
                    f'run.sources(..., shareable=["{key}"]).')

    def _check_parts(self, key: str) -> None:
        for name, value in self.parts[key]():
            if name not in self.shareable and not self.is_plain(value):
                raise SourceError(
                    f"'{name}' of {key} could hold samples, and checkpoints go to all sites and "
                    "stores. With a restricted source, keep only single numbers there, under names "
                    "that the script spells out. If it never holds a sample, say so: "
                    f'viaduct.Sources(..., shareable=["{name}"]).')

    def check_texts(self, call: str, value: object) -> None:
        """value: what fits into JSON."""
        if isinstance(value, str) and not self._is_known(value):
            raise SourceError(f"{call} got a text with words that are not in the script. It could "
                              "quote a restricted source, so it must not leave this site. Use "
                              "numbers, and names that the script spells out.")
        if isinstance(value, (dict, list, tuple)):
            for item in value.items() if isinstance(value, dict) else value:
                self.check_texts(call, item)
