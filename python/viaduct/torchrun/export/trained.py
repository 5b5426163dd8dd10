"""Compares an export with the record of the model that trained. It needs PyTorch only for a module.

The gate compares each file with the model that the export has loaded. It cannot see that this is
another model than the one that trained.

Any state of the save's step may match. Programs save an adapter, merge it, and save again.
"""
from __future__ import annotations

import contextlib
import json
import posixpath
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any, Callable, NamedTuple

from ... import safetensors_header
from ...common.record import format as record
from ...common.record import matching, ranks, settings
from ...common.record.matching import Mismatch, Part, Shapes
from ...compress.needs import ExportError
from ...compress.progress import say
from ..folder.files import stored
from .choice import Saved

NOTHING = "Nothing was compared with the model that trained, because {}."
PARTLY = "The comparison with the model that trained has left out {}."
BUILD = ('Let export.script build the model as the program does, load all its weights, and return '
         '{"model": MODULE, "weights": False}')
CHOOSE = 'To export only that part, let export.script return {"weights": PATH}'


class NotTrained(ExportError):
    def __init__(self, text: str, cause: Mismatch | None = None) -> None:
        super().__init__(text)
        self.cause = cause


class Base(NamedTuple):
    """What the export needs to build the model around an adapter."""

    adapter: str = "default"
    pretrained: record.Pretrained | None = None


def read(copy: stored.Copy) -> Iterator[record.Record]:
    for name, digest in copy.extras.items():
        if name.startswith(stored.RECORD):
            if sum(each.size_bytes for each in copy.pieces(digest)) > record.BYTES_MAX:
                raise ValueError("it is too large")
            yield record.decode(b"".join(copy.read(digest)))


class Comparison:
    """Compares an export with the record of the model that trained.

    uncompared: a sentence for the card, or nothing if all was compared.
    has_all_shapes: of_shapes() has found each tensor of the model that trained.
    """

    def __init__(self, records: Collection[record.Record], saved: Saved,
                 options: Collection[str] = (), is_as_given: bool = False) -> None:
        """Joins the records. options: export()'s keys. is_as_given: it gave {"weights": False}."""
        self._saved, self._is_as_given = saved, is_as_given
        self._is_chosen = "weights" in options or "model" in options
        self._states, self._parts = ranks.join(list(records), saved.written.step)
        self.uncompared = "" if self._states else NOTHING.format("the save has no record of it")
        self.base, self.has_all_shapes = Base(), False
        if saved.kind == "adapter":
            self._take_adapter()

    @classmethod
    def of(cls, copy: stored.Copy, saved: Saved, options: dict[str, Any]) -> Comparison:
        try:
            return cls(list(read(copy)), saved, options, options.get("weights") is False)
        except ValueError as why:
            raise ExportError(f"cannot read the record of the model that trained: {why}") from None

    @property
    def numbers(self) -> int:
        """Counts the numbers of the model that trained. A quantized weight is taken as 4 bits."""
        return sum(matching.numbers([each.shape]) * (1 + (each.role == record.PACKED))
                   for models in self._states[:1] for each in models[0].tensors.values())

    @property
    def is_quantized(self) -> bool:
        return any(each.role == record.PACKED
                   for models in self._states[:1] for each in models[0].tensors.values())

    def _take_adapter(self) -> None:
        """Keeps the states with the adapter, which a later save of that step may have merged."""
        self._states = [found for models in self._states if (
            found := [each for each in models if matching.has_adapter(each)])] or self._states
        if self._states and matching.has_adapter(model := self._states[0][0]):
            name = matching.adapter_in(model, posixpath.basename(self._saved.folder))
            self.base = Base(name, matching.base_of(model, name))
            self._states = [[matching.with_adapter(each, name) for each in models]
                            for models in self._states]

    @contextlib.contextmanager
    def refusing(self) -> Iterator[None]:
        try:
            yield
        except Mismatch as why:
            how = CHOOSE if isinstance(why, matching.NotChosen) else BUILD
            raise NotTrained(f"the export of {self._saved.path} is not the model that trained: "
                             f"{why}. {how}", why) from None

    def _compare(self, shapes: Shapes, check: Callable[[list[record.Model]], str],
                 is_adapter: bool = False) -> None:
        """Passes if any state of the save's step does. check(models) returns what it left out."""
        causes: list[Mismatch] = []
        with self.refusing():
            is_joined = matching.check_parts(self._parts, shapes, is_adapter, self._is_chosen)
            for models in self._states:
                try:
                    left_out = check(models)
                except Mismatch as why:
                    causes.append(why)
                else:
                    self.uncompared = left_out and PARTLY.format(left_out)
                    return
            if not causes:
                return
            is_unknown = isinstance(causes[0], matching.Unrelated) and (
                self._is_chosen or all(each.is_guess for each in self._states[0]))
            if not (is_unknown or (isinstance(causes[0], matching.OtherTensors)
                                   and (is_joined or self._is_as_given))):
                raise causes[0]
            self.uncompared = NOTHING.format("the export has other tensors")
            say(f"nothing is compared with the model that trained: {causes[0]}")

    def of_files(self, weights: Path) -> None:
        """Compares the saved files, for an export that only publishes them."""
        with weights.open("rb") as file:
            shapes = {name: tuple(each.shape) for name, each in
                      safetensors_header.decode(file.read).tensors.items()}
        self.of_shapes(shapes, lambda: json.loads(weights.with_name("config.json").read_bytes()))

    def of_shapes(self, shapes: Shapes, read_config: Callable[[], Any]) -> None:
        def check(models: list[record.Model]) -> str:
            if self._saved.kind == "adapter" and models[0].settings.adapters:
                matching.check_adapter(models[0], shapes, self._is_chosen)
                return "the base model, which is not in this export"
            part = matching.find(models, shapes, self._is_chosen, needs_frozen=False)
            then = part.model.settings.pretrained.get("")
            if self._saved.kind == "pretrained" and then:
                now = read_config()
                for difference in sorted(settings.differences(
                        then.config, settings.harmless(now), "config")):
                    raise Mismatch(difference)
            if matching.lacking(part, shapes, [record.FROZEN]):
                return "its frozen weights, which are not in this export"
            self.has_all_shapes = not matching.lacking(part, shapes, [record.BUFFER])
            return _left_out(part)

        self._compare(shapes, check, self._saved.kind == "adapter")

    def of_module(self, module: Any, saved: Collection[str] | None = None,
                  is_built: bool = False) -> None:
        """Compares a module, and gives it the recorded settings.

        saved: the tensors that come from the save, if not all.
        is_built: the export has made it from `base`.
        """
        from ...common.record import comparing
        shapes = comparing.shapes_of(module)

        def check(models: list[record.Model]) -> str:
            part = matching.find(models, shapes, self._is_chosen)
            comparing.take_settings(module, part.model.settings, is_built)
            # A method of PEFT may save what it has trained in a form of its own.
            filled = shapes if saved is None else {*saved, *(
                name for name, each in part.model.tensors.items() if each.role == record.TRAINED
                and matching.is_of_adapter(name, [self.base.adapter]))}
            if not comparing.take_values(module, part.model, filled):
                return "frozen weights that the training has held quantized, flattened or offloaded"
            if self._is_as_given:
                return "the values of the weights, which export.script has loaded itself"
            if saved is not None and any(each.is_rounded for each in models):
                return "what merging and unmerging the adapter has done to its base"
            return _left_out(part)

        self._compare(shapes, check)


def _left_out(part: Part) -> str:
    return "" if part.model.tensors else "the names and shapes, which the save has converted"
