"""Finds an export's tensors in a recorded model, by their names and shapes."""
from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple, TypeVar

from .format import (
    BUFFER,
    DERIVED,
    FROZEN,
    MOVING,
    PACKED,
    TRAINED,
    Model,
    Pretrained,
    Shape,
    Tensor,
)

ANCHORS = 4
Shapes = Mapping[str, Shape]
T = TypeVar("T")
# Where PEFT keeps a layer that it has wrapped.
_WRAPPED = re.compile(r"(?<![^.])(token_adapter\.)?(base_layer|original_module)\.")


class Mismatch(Exception):
    """Names a difference between the export and the model that has trained."""


class OtherTensors(Mismatch):
    """Their names or shapes differ."""


class Lacking(OtherTensors):
    """The export lacks a tensor of that model."""


class Unrelated(OtherTensors):
    """The two have no tensor in common."""


class NotChosen(Mismatch):
    """The export is a whole module of that model, but the user has not asked for one."""


class Part(NamedTuple):
    """The module of a model that an export stands for, with the export's names."""

    inner: str      # its prefix in the model
    outer: str      # and in the export
    model: Model
    outside: dict[str, Tensor]      # the other tensors of the model, by their own names


def numbers(shapes: Iterable[Shape]) -> int:
    return sum(map(math.prod, shapes))


def is_of_adapter(name: str, adapters: Collection[str]) -> bool:
    words = name.split(".")
    return "prompt_encoder" in words or any(each in words for each in adapters)


def unwrapped(name: str) -> str:
    return _WRAPPED.sub("", name)


def has_adapter(model: Model) -> bool:
    return any(is_of_adapter(name, model.settings.adapters) for name in model.tensors)


def adapter_in(model: Model, folder: str) -> str:
    """PEFT saves each adapter but the default one in a folder of its name."""
    names = model.settings.adapters
    return next((each for each in (folder, "default", *model.settings.active, *names)
                 if each in names), "default")


def with_adapter(model: Model, name: str) -> Model:
    """Without the adapters that do not compute together with that one, such as DPO's reference.

    Also without the network that makes a learned prompt, since PEFT saves only the prompt.
    """
    active = model.settings.active
    others = set(model.settings.adapters) - {name, *active * (name in active)}
    others.add("prompt_encoder")
    return model._replace(tensors={key: each for key, each in model.tensors.items()
                                   if others.isdisjoint(key.split("."))})


def base_of(model: Model, adapter: str) -> Pretrained | None:
    """The model of transformers that has the adapter. A learned prompt lies beside it."""
    own = [name for name in model.tensors if is_of_adapter(name, [adapter])]
    found = model.settings.pretrained
    return next((each for prefix, each in found.items()
                 if any(name.startswith(prefix) for name in own)), next(iter(found.values()), None))


def check_adapter(model: Model, saved: Collection[str], is_chosen: bool) -> None:
    """Without its base model. The save must have all that has changed beside the adapter."""
    if model.settings.active[1:] and not is_chosen:
        raise NotChosen("the training has computed with the adapters "
                        f"{' and '.join(model.settings.active)} together")
    ends = tuple("." + unwrapped(name).removeprefix("base_model.model.") for name in saved)
    changed = {name: each.twin or name for name, each in model.tensors.items()
               if each.role in (TRAINED, MOVING)
               and not is_of_adapter(name, model.settings.adapters)}
    found = {twin for name, twin in changed.items() if f".{unwrapped(name)}".endswith(ends)}
    for name in () if is_chosen else (name for name, twin in changed.items() if twin not in found):
        raise NotChosen(f"the save lacks {name}, which the training has changed")


def check_parts(parts: Mapping[int, Model], shapes: Shapes, is_adapter: bool,
                is_chosen: bool) -> bool:
    """Returns whether the export has joined what several ranks have trained."""
    if len(parts) < 2:
        return False
    roles = (TRAINED,) if is_adapter else (TRAINED, FROZEN, MOVING, BUFFER)
    sizes = {rank: numbers(each.shape for each in model.tensors.values() if each.role in roles)
             for rank, model in parts.items()}
    if not (is_joined := numbers(shapes.values()) > max(sizes.values())) and not is_chosen:
        one, other, *_ = parts
        raise Mismatch(f"ranks {one} and {other} have trained different weights, as the stages of "
                       "a pipeline do, and the export has only those of one rank")
    return is_joined or is_chosen


def merged(model: Model) -> Model:
    """The model that is left when its adapters are merged into the layers that they wrap."""
    adapters = model.settings.adapters
    number = next((each.optimizer for each in model.tensors.values() if each.role == TRAINED), 0)
    return model._replace(tensors={
        unwrapped(name): each._replace(role=TRAINED, optimizer=number, twin=each.twin or name)
        if _WRAPPED.search(name) and each.role == FROZEN else each._replace(twin=each.twin or name)
        for name, each in model.tensors.items() if not is_of_adapter(name, adapters)})


def part_of(model: Model, inner: str, outer: str) -> Part:
    def renamed(entries: Mapping[str, T]) -> dict[str, T]:
        return {outer + name[len(inner):]: each for name, each in entries.items()
                if name.startswith(inner)}

    tensors = {name: each._replace(twin=each.twin or name) for name, each in model.tensors.items()}
    own, settings = renamed(tensors), model.settings
    twins = {each.twin for each in own.values()}
    return Part(inner, outer, Model(own, settings._replace(
        layers=renamed(settings.layers), pretrained=renamed(settings.pretrained))),
        {name: each for name, each in tensors.items()
         if each.twin not in twins and each.role != DERIVED})


def _prefixes(model: Model, shapes: Shapes) -> set[tuple[str, str]]:
    """Those under which the export's largest tensors have the most similar names in the model."""
    found = {("", "")}
    for name in sorted(shapes, key=lambda each: -math.prod(shapes[each]))[:ANCHORS]:
        words = name.split(".")
        alike = [each for each, tensor in model.tensors.items() if tensor.shape == shapes[name]]
        for at in range(len(words)):
            end = ".".join(words[at:])
            if inners := [each[:-len(end)] for each in alike if f".{each}".endswith(f".{end}")]:
                found.update((inner, name[:-len(end)]) for inner in inners[:ANCHORS])
                break
    return found


def _shared(part: Part, shapes: Shapes) -> list[Tensor]:
    return [each for name, each in part.model.tensors.items() if shapes.get(name) == each.shape]


def lacking(part: Part, shapes: Shapes, roles: Collection[str]) -> list[str]:
    """The tensors of these roles that the export has under none of their names."""
    twins = {each.twin for each in _shared(part, shapes)}
    return [name for name, each in part.model.tensors.items()
            if each.role in roles and each.twin not in twins]


def _check(part: Part, shapes: Shapes, is_chosen: bool, needs_frozen: bool) -> None:
    if not (shared := numbers(each.shape for each in _shared(part, shapes))) and (
            part.model.tensors.keys().isdisjoint(shapes)):
        raise Unrelated(f"that model has no tensor like {min(shapes, default='any')}")
    for name in lacking(part, shapes, [TRAINED]) + lacking(part, shapes, [FROZEN, MOVING]):
        if name in shapes:
            raise OtherTensors(f"{name} has the shape {list(shapes[name])} in the export, and had "
                               f"{list(part.model.tensors[name].shape)} in the training")
        if needs_frozen or part.model.tensors[name].role != FROZEN:
            raise Lacking(f"the export lacks {name}")
    others = shapes.keys() - part.model.tensors.keys()
    if others and part.outside and 2 * shared < numbers(shapes.values()):
        raise OtherTensors(f"that model has no tensor like {min(others)}")
    # Another optimizer trains another network, such as the second one of a GAN.
    optimizers = {each.optimizer for each in part.model.tensors.values() if each.role == TRAINED}
    for name, each in () if is_chosen else part.outside.items():
        if each.role == TRAINED and (each.optimizer in optimizers or not optimizers):
            raise NotChosen(f"the export lacks {name}, which has trained")


def _is_converted(part: Part, shapes: Shapes) -> bool:
    """A library may rename, split or fuse tensors when it saves them. That keeps every number."""
    counts = set()
    for roles in (TRAINED, FROZEN, MOVING, PACKED), (TRAINED, FROZEN, MOVING, PACKED, BUFFER):
        kept = [each for each in part.model.tensors.values() if each.role in roles]
        counts |= {numbers(each.shape for each in kept),
                   numbers({each.twin: each.shape for each in kept}.values())}
    return numbers(shapes.values()) in counts


def find(models: Sequence[Model], shapes: Shapes, is_chosen: bool,
         needs_frozen: bool = True) -> Part:
    """Raises Mismatch. is_chosen: the user has named the save or the model, so a module will do."""
    def likeness(part: Part) -> tuple[int, bool, int, str]:
        shared = _shared(part, shapes)
        return (numbers(each.shape for each in shared), any(
            each.role == TRAINED for each in shared), -len(part.inner + part.outer), part.inner)

    forms = [*models, *(merged(each) for each in models if has_adapter(each))]
    parts = sorted((part_of(each, *prefixes) for each in forms
                    for prefixes in _prefixes(each, shapes)), key=likeness, reverse=True)
    best, causes = likeness(parts[0])[0], []
    for part in parts:
        try:
            if likeness(part)[0] == best:
                _check(part, shapes, is_chosen, needs_frozen)
                return part
        except Mismatch as why:
            causes.append(why)
    for each in forms:
        for inner in "", *each.settings.pretrained:
            if _is_converted(part := part_of(each, inner, ""), shapes) and not any(
                    other.role == TRAINED for other in part.outside.values()):
                return part._replace(model=part.model._replace(tensors={}))
    raise causes[0]
