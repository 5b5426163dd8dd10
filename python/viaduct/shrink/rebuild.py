"""A smaller model of transformers, made by its own class from a changed config.

So the config describes the student by construction, and what a config cannot describe is refused.
"""
from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch

from ..common.tensors.local_shards import canonical_name
from ..compress import pretrained
from ..compress.needs import ExportError
from ..compress.onnx_file import difference
from .task import Task, clone

SAME_BOUND = 1e-3       # of two outputs, as a share of the largest value


def refusal(model: Any, key: str, why: str) -> ExportError:
    return ExportError(f"export.shrink.{key} does not work for {type(model).__name__}: {why}. "
                       "Name a smaller model instead: export.shrink.student=true and "
                       "run.export(student=...)")


def empty(model: Any, key: str, changes: Mapping[str, Any]) -> Any:
    """A model of this kind without weights."""
    kind = next(each for each in type(model).__mro__ if not each.__name__.startswith("FSDP"))
    config = copy.deepcopy(model.config)
    try:
        for name, value in changes.items():
            setattr(config, name, value)
        type(config).from_dict(config.to_dict())        # the checks of from_pretrained
        with torch.device("meta"):
            return kind(config)
    except Exception as why:        # each architecture has its own checks
        text = " ".join(str(why).split())
        raise refusal(model, key, f"it cannot be built with {dict(changes)} ({text})") from why


def stack_of(model: Any, key: str) -> tuple[str, int]:
    """The name of its list of layers, and their number."""
    count = getattr(model.config, "num_hidden_layers", None)
    names = [name for name, each in model.named_modules()
             if isinstance(each, torch.nn.ModuleList) and len(each) == count]
    names = [name for name in names if not any(name.startswith(f"{top}.") for top in names)]
    if len(names) != 1 or not count or getattr(model.config, "is_encoder_decoder", False):
        raise refusal(model, key, "it does not have a single list of num_hidden_layers layers")
    return names[0], count


def number_in(stack: str, name: str) -> int | None:
    """Of the layer that a tensor belongs to."""
    return int(name[len(stack) + 1:].partition(".")[0]) if name.startswith(f"{stack}.") else None


def _tensors(module: torch.nn.Module) -> Iterable[tuple[dict[str, Any], str, torch.Tensor]]:
    return [(held, key, value) for held in (module._parameters, module._buffers, vars(module))
            for key, value in held.items() if isinstance(value, torch.Tensor)]


def fill(new: Any, old: Any, key: str, source: Callable[[str], str] = str,
         cut: Callable[[str, torch.Tensor], torch.Tensor] = lambda _, tensor: tensor) -> Any:
    """Gives `new` the tensors of `old`, without a copy unless `cut` makes one.

    source: from a tensor's name in `new` to that in `old`.
    """
    have = {canonical_name(f"{path}.{name}".lstrip(".")): tensor
            for path, module in old.named_modules(remove_duplicate=False)
            for _, name, tensor in _tensors(module)}
    for path, module in new.named_modules():
        for held, last, wanted in _tensors(module):
            name = f"{path}.{last}".lstrip(".")
            found = have.get(source(name))
            found = None if found is None else cut(name, found)
            if found is None or found.shape != wanted.shape:
                raise refusal(old, key, f"its config does not describe '{source(name)}'")
            is_cut = held is module._parameters and not isinstance(found, torch.nn.Parameter)
            held[last] = torch.nn.Parameter(found) if is_cut else found
    if getattr(old, "generation_config", None) is not None:
        new.generation_config = copy.deepcopy(old.generation_config)
    return new.eval()


def around(model: torch.nn.Module, new: Any) -> torch.nn.Module:
    """The script's model, with `new` in the place of its model of transformers."""
    inner = pretrained.find(model)
    return new if inner is model else clone(model, {id(inner): new})


def verify(task: Task, key: str, old: torch.nn.Module, hooks: list[Any],
           new: torch.nn.Module) -> None:
    """hooks: they switch off in `old` what `new` lacks. They are removed."""
    try:
        wanted = task.answer(old)[0].cpu()
    finally:
        for hook in hooks:
            hook.remove()
    if not difference((task.answer(new)[0].cpu(),), (wanted,)) <= SAME_BOUND:
        raise refusal(pretrained.find(old), key, "the parts that remain would compute something "
                      "else under the new config")
