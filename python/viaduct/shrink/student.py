"""Makes the student that the spec asks for.

Its shapes follow from the spec alone. Which layers, heads or channels stay is a measured choice
that changes only its first weights. So a restart and the export build it without measuring.
"""
from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Any, Union

import torch

from ..compress import pretrained
from ..compress.needs import ExportError
from . import channels, rebuild
from .depth import Depth
from .losses import Loss
from .task import Task, clone, plain
from .width import Channels, Heads
from .wishes import Wishes

Cut = Union[Depth, Heads, Channels]


def cuts_of(model: torch.nn.Module, wishes: Wishes, named: Any) -> list[Cut]:
    """Refuses what is known without weights and data. named: run.export(student=...)."""
    if wishes.student and not callable(named):
        raise ExportError("export.shrink.student needs the student from the script, before its "
                          "loop: run.export(student=lambda: SmallModel())")
    if lacks := wishes.missing():
        raise ExportError(". ".join(lacks))
    inner, cuts = pretrained.find(model), list[Cut]()
    if inner is None:
        for key in ("layers", "layer_numbers", "heads"):
            if getattr(wishes, key):
                raise rebuild.refusal(model, key, "it is no model of transformers")
        return cuts
    if wishes.layers or wishes.layer_numbers:
        cuts.append(Depth(inner, wishes))
    for kind, share in (Heads, wishes.heads), (Channels, wishes.channels):
        if share:
            cuts.append(kind(cuts[-1].empty if cuts else inner, share))
    return cuts


class Maker:
    def __init__(self, task: Task, wishes: Wishes) -> None:
        self._task, self._wishes = task, wishes
        self._cuts = cuts_of(task.teacher, wishes, task.student)
        self._cut_channels: list[str] = []

    def build(self) -> torch.nn.Module:
        """With the weights of any choice. It shares no tensor with the teacher."""
        task, wishes = self._task, self._wishes
        if wishes.student:
            with task.seeded():
                made = task.student if isinstance(task.student, torch.nn.Module) else task.student()
            if not isinstance(made, torch.nn.Module):
                raise ExportError(f"run.export(student=...) gives a {type(made).__name__}, not an "
                                  "nn.Module")
            student = plain(clone(made)).to(task.device)
        elif wishes.channels and not self._cuts:
            student = channels.cut(task, wishes.channels)
            self._cut_channels = [channels.describe(task.teacher, student)]
        else:
            student = clone(self._apply([each.placeholder for each in self._cuts]))
        _freeze(student, wishes.freeze)
        return student

    def _apply(self, choices: Sequence[Any]) -> torch.nn.Module:
        model = self._task.teacher
        for each, choice in zip(self._cuts, choices):
            model = each.cut(model, choice)
        return model

    def choose(self, loss: Loss | None) -> list[Any]:
        """As JSON. Without a loss nothing is measured, and only the cuts are verified."""
        model, choices = self._task.teacher, []
        with self._task.seeded():
            for each in self._cuts:
                choice: Any = each.choose(model, self._task, loss) if loss else each.placeholder
                smaller = each.cut(model, choice)
                rebuild.verify(self._task, each.key, model, each.switch_off(model, choice), smaller)
                model = smaller
                choices.append(choice)
        return choices

    def fill(self, student: torch.nn.Module, choices: Sequence[Any]) -> None:
        if self._cuts:
            student.load_state_dict(self._apply(choices).state_dict())

    def describe(self, choices: Sequence[Any]) -> list[str]:
        wishes = self._wishes
        words = [each.describe(choice) for each, choice in zip(self._cuts, choices)]
        words += self._cut_channels
        words += ["a student of the script's"] * wishes.student
        words += [f"pruned to {100 * wishes.sparsity:g} % zeros"] * bool(wishes.sparsity)
        return words + ["trained for its quantization"] * bool(wishes.aware)


def _freeze(student: torch.nn.Module, patterns: Sequence[str]) -> None:
    """All else trains, also what the first run kept frozen."""
    named = list(student.named_parameters(remove_duplicate=False))
    for _, parameter in named:
        parameter.requires_grad_(parameter.is_floating_point())
    for pattern in patterns:
        found = [p for name, p in named if fnmatchcase(f".{name}.", f"*.{pattern}.*")]
        if not found:
            raise ExportError(f"export.recover.freeze: the student has no layer '{pattern}'. Use "
                              f"the names of named_modules(), such as "
                              f"{named[0][0].rpartition('.')[0]}")
        for parameter in found:
            parameter.requires_grad_(False)
    if not any(parameter.requires_grad for _, parameter in named):
        raise ExportError("export.recover.freeze leaves nothing to train")
