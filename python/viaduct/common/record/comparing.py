"""Compares the values and the settings of an export's module with a recorded model."""
from __future__ import annotations

import math
import re
from collections.abc import Collection
from typing import Any

import torch

from . import live, settings, survey, values
from .format import BUFFER, DERIVED, FROZEN, PACKED, Model, Settings, Shape, Tensor
from .matching import Mismatch

NARROW = torch.bfloat16, torch.float16
# Of a buffer's norm. A GPU computes such a table with other last bits than a CPU.
TOLERANCE, NARROW_TOLERANCE = 1e-4, 1e-2
UNUSED = frozenset({"original_module", "trainable_tokens_original"})    # PEFT has replaced them


def shapes_of(module: torch.nn.Module) -> dict[str, Shape]:
    return {held.prefix + held.key: held.shape
            for held in survey.tensors_of(survey.modules_of(module)) if held.is_persistent}


def _update(target: Any, changes: dict[str, Any]) -> None:
    for key, value in changes.items():
        if key == "id2label":
            value = {int(number): name for number, name in value.items()}
        setattr(target, key, value)


def _drop_unused(generation: Any) -> None:
    """transformers runs with a temperature that greedy decoding ignores, but does not save it."""
    try:
        generation.validate(strict=True)
    except ValueError as why:
        fresh = type(generation)()
        for key in re.findall(r"^- `(\w+)`", str(why), re.MULTILINE):
            setattr(generation, key, getattr(fresh, key, None))
    except TypeError:       # an older version only warns
        pass


def take_settings(module: torch.nn.Module, trained: Settings, wins: bool = False) -> None:
    """Gives the module the recorded settings for serving, and compares all others.

    wins: they also replace those that the module has, since nobody has set these for the export.
    """
    modules = survey.modules_of(module)
    own, by_prefix = survey.settings_of(modules), {prefix: each for prefix, each, _ in modules}
    layers = [{prefix[:-1]: each for prefix, each in side.layers.items()}
              for side in (trained, own)]
    found = sorted(settings.differences(layers[0], layers[1]))
    for prefix in trained.pretrained.keys() & own.pretrained.keys():
        then, now, inner = trained.pretrained[prefix], own.pretrained[prefix], by_prefix[prefix]
        found[:0] = sorted(settings.differences(then.config, now.config, "config"))
        _update(inner.config, settings.lacking_in_config(then.config, {} if wins else now.config))
        if getattr(inner, "generation_config", None):
            _update(inner.generation_config, then.generation if wins else
                    settings.lacking_in_generation(then.generation, now.generation))
            _drop_unused(inner.generation_config)
    if found:
        raise Mismatch(found[0])


def _take_value(tensor: torch.Tensor, trained: Tensor) -> bool:
    """Whether it has the recorded values. The training may have rounded them; then so does this."""
    dtype, value = getattr(torch, trained.dtype, None), trained.value
    if value is None or not isinstance(dtype, torch.dtype):
        return False
    own, are_floats = tensor.detach(), dtype.is_floating_point and tensor.is_floating_point()
    for through in dict.fromkeys((dtype, *NARROW * are_floats)):
        cast = own.to(through).to(dtype)
        if values.value_of(cast, (0,) * own.dim(), False).hash == value.hash:
            if through != own.dtype and trained.role != DERIVED:
                tensor.data = cast.to(own.dtype)
            return True
    if trained.role == FROZEN or not (are_floats or own.is_complex()):
        return False
    norm = values.value_of(own, (0,) * own.dim(), True).norm
    if norm is None or value.norm is None:      # a mask has infinity
        return norm == value.norm
    is_narrow = dtype in NARROW or own.dtype in NARROW
    return math.isclose(norm, value.norm, rel_tol=NARROW_TOLERANCE if is_narrow else TOLERANCE)


def take_values(module: torch.nn.Module, trained: Model, saved: Collection[str]) -> bool:
    """Compares each tensor that is not among the saved ones. False: the record lacks a hash."""
    packed = {name.rpartition(".")[0] for name, each in trained.tensors.items()
              if each.role == PACKED}
    helds, is_complete = survey.tensors_of(survey.modules_of(module)), True
    twins: dict[int, tuple[str, Tensor]] = {}
    for held, role in zip(helds, live.roles_of(helds)):
        name = held.prefix + held.key
        then = trained.tensors.get(name)
        if then and held.is_parameter:
            first, twin = twins.setdefault(id(held.tensor), (name, then))
            if twin.twin != then.twin and {twin.role, then.role} != {FROZEN}:
                raise Mismatch(f"{name} is tied to {first} in the export, but not in the training")
        if name in saved or not UNUSED.isdisjoint(name.split(".")):
            continue
        if held.key != "bias" and held.prefix[:-1] in packed:
            is_complete = False
            continue
        if role == DERIVED and not (then and then.value and then.shape == held.shape):
            continue        # a cache, or a counter
        if then is None:
            raise Mismatch(f"the export has {name}, which that model lacks")
        if then.role not in (FROZEN, BUFFER, DERIVED):
            raise Mismatch(f"the save lacks {name}, which the training has changed")
        if then.value is None or values.readable(held.tensor) is None:
            is_complete = False
        elif then.shape != held.shape or not _take_value(held.tensor, then):
            raise Mismatch(f"the save lacks {name}, and the export has other values for it")
    return is_complete
