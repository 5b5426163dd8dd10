"""Finds where a script uses weights that only its site has: in copies that `state` lacks, and
behind a step that no merge follows."""
from __future__ import annotations

import ast
import contextlib
import functools
import linecache
import re
import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from ...common.tensors import hashes, likeness
from ...common.tensors.local_shards import local
from ..stepping.assembly import Parts, Prepared
from ..stepping.batches import Feeds
from .forgotten import Script
from .rehearsal_values import script_frames
from .unsaved import Saved, Search, storage_of

PER_VARIABLE = 16       # tensors that are compared with the weights
HARMLESS = frozenset({"step", "zero_grad", "update", "unscale_", "clip_grad_norm_", "parameters",
                      "print", "log", "info", "item", "len", "float", "mean", "append", "time"})
Tensors = Mapping[str, torch.Tensor]


class _Matrices(Search):
    """Those with the shape of a weight. It reads no element."""

    def __init__(self, shapes: set[torch.Size], saved: Saved,
                 variables: Mapping[str, object]) -> None:
        super().__init__(saved, variables)
        self._shapes = shapes

    def _array(self, value: Any) -> tuple[str, object] | None:
        fits = (isinstance(value, torch.Tensor) and storage_of(value) is not None
                and value.shape in self._shapes and storage_of(value) not in self._saved.storages)
        return ("", value) if fits else None

    def _parts(self, value: object) -> Iterator[tuple[str, object, type]]:
        if isinstance(value, torch.nn.Module):
            yield from ((name, each, type(value))
                        for name, each in (*value.named_parameters(), *value.named_buffers()))
        yield from super()._parts(value)


class Copies:
    """later: weights that had trained values when the join returned."""

    def __init__(self, script: Script, later: Tensors, tell: Callable[[str, str], None]) -> None:
        self._script, self._later, self._tell = script, later, tell
        self._passing: set[str] = set()     # variables that each step sets anew
        self._hooks: list[Any] = []

    def find(self, weights: Tensors) -> dict[str, torch.Tensor]:
        """By its path: one tensor of each variable outside `state` that resembles one of these."""
        matrices = {name: each for name, each in weights.items()
                    if each.dim() > 1 and each.numel() >= likeness.SUSPECT_ELEMENTS}
        with contextlib.suppress(Exception):    # no object of the script may end the training here
            return self._find(matrices) if matrices else {}
        return {}

    def _find(self, weights: Tensors) -> dict[str, torch.Tensor]:
        carried = self._script.carried()
        self._passing |= self._script.of_step - carried.keys()
        roots: dict[str, list[tuple[str, torch.Tensor]]] = {}
        for path, value in self._script.values(self._passing, functools.partial(
                _Matrices, {each.shape for each in weights.values()})).items():
            if value.identity is not None:
                roots.setdefault(value.root, []).append((path, value.identity))
        theirs, found = likeness.samples(weights if roots else {}).values(), {}
        for values in roots.values():
            some = dict(values[::-(len(values) // PER_VARIABLE + 1)])
            for key, (shape, own) in likeness.samples(some).items():
                if any(each.shape == shape and likeness.resembles(own, each.values)
                       for each in theirs):
                    found[key] = some[key]
                    break
        return found

    def boundary(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()
        later, self._later = self._later, {}
        for path, tensor in self.find(later).items() if later else ():
            name = re.split(r"[.\[]", path)[0]
            text = (f"'{name}' is a copy of trained weights here, and not of the run's first ones. "
                    "This site has come late or resumed, and has built its model with another "
                    "seed. Keep the copy in state=, or build the model with one seed")
            self._tell("copy_not_named", text)
            if isinstance(module := self._script.variable(name), torch.nn.Module):
                self._watch_use(module, local(tensor).detach(), text)

    def _watch_use(self, module: torch.nn.Module, tensor: torch.Tensor, text: str) -> None:
        """A script may fill a copy anew before each use, so only a use as it is proves harm."""
        before = hashes.box_hash(tensor, (0,) * tensor.dim())

        def on_forward(*_: object) -> None:
            if hashes.box_hash(tensor, (0,) * tensor.dim()) == before:
                self._tell("state_not_restored", f"the step computes with wrong weights: {text}")

        self._hooks.append(module.register_forward_pre_hook(on_forward))


@functools.cache
def _use_behind(path: str, line: int) -> int:
    """The first line of the epoch behind this one's statement that may use the model, or 0."""
    with warnings.catch_warnings(), contextlib.suppress(SyntaxError, ValueError):
        warnings.simplefilter("ignore")
        for loop in ast.walk(ast.parse("".join(linecache.getlines(path)))):
            if isinstance(loop, ast.For) and ".epochs(" in ast.unparse(loop.iter) and (
                    loop.lineno < line <= (loop.end_lineno or 0)):
                return min((call.lineno for each in loop.body if each.lineno > line
                            for call in ast.walk(each) if isinstance(call, ast.Call)
                            and ast.unparse(call.func).rpartition(".")[2] not in HARMLESS),
                           default=0)
    return 0


def after_leftover() -> str:
    """In a step behind the last batch of its epoch: the text of a notice, or nothing."""
    line = max((_use_behind(frame.f_code.co_filename, frame.f_lineno)
                for frame in script_frames()), default=0)
    return (f"the script makes a step after the epoch's batches have ended, and so after its last "
            f"merge. An evaluation or a save from line {line} on sees each site's own weights. "
            "Make that step inside the loop over the batches, when loader.position == len(loader)"
            ) if line else ""


def watch(model: torch.nn.Module, prepared: Prepared, parts: Parts, feeds: Feeds,
          step: int) -> None:
    """At the join."""
    later = prepared.beginning.later if step else {}
    copies = Copies(Script(model, prepared.state, prepared.named, parts.loaders), later,
                    parts.notices.tell)
    if later:
        parts.steps.observe(copies.boundary)
    if parts.settings.local and parts.settings.across:
        parts.followers.find_unnamed, feeds.after_leftover = copies.find, after_leftover
