"""Removes channels from convolutions and dense layers of any module, through torch-pruning."""
from __future__ import annotations

import warnings
from typing import Any, cast

import torch

from . import rebuild
from .task import Task, clone

MULTIPLE = 8        # of channels; the kernels of CPUs and GPUs work on such blocks


def has_matrix(module: torch.nn.Module) -> bool:
    """Conv1D is the transposed Linear of transformers."""
    return type(module).__name__ == "Conv1D" or isinstance(
        module, (torch.nn.Linear, torch.nn.modules.conv._ConvNd))


def last_layers(model: torch.nn.Module, task: Task) -> list[torch.nn.Module]:
    """The convolutions and dense layers whose results reach an output without passing another."""
    makers: dict[Any, torch.nn.Module] = {}
    hooks = [each.register_forward_hook(lambda module, _, out: makers.update({out.grad_fn: module}))
             for each in model.modules() if has_matrix(each)]
    try:
        with torch.enable_grad():
            nodes = [out.grad_fn for out in task.function(model)(*task.tensors(task.samples[0]))]
    finally:
        for hook in hooks:
            hook.remove()
    found, seen = [], {None}
    while nodes:
        node = nodes.pop()
        if node not in seen:
            seen.add(node)
            if node in makers:
                found.append(makers[node])
            else:
                nodes += [before for before, _ in node.next_functions]
    return found


def cut(task: Task, share: float) -> torch.nn.Module:
    """Each group of layers that share channels loses those with the smallest weights."""
    import torch_pruning
    model = clone(task.teacher).requires_grad_()
    last, function = last_layers(model, task), task.function(model)
    inner = [each for each in model.modules() if has_matrix(each) and each not in last]
    widths = [len(cast(torch.Tensor, each.weight)) for each in inner]
    # torch-pruning leaves a layer whole if none of its channels would stay.
    narrow = {each: max(1 - 1.5 / width, 0) for each, width in zip(inner, widths)
              if width * (1 - share) < 1}
    try:
        with torch.enable_grad(), warnings.catch_warnings():
            warnings.simplefilter("ignore")
            torch_pruning.pruner.BasePruner(
                model, task.tensors(task.samples[0]),
                torch_pruning.importance.GroupMagnitudeImportance(p=2), pruning_ratio=share,
                pruning_ratio_dict=narrow, ignored_layers=last,
                forward_fn=lambda _, given: function(*given),
                round_to=MULTIPLE if min(widths, default=0) * (1 - share) >= 2 * MULTIPLE else None,
            ).step()
        task.answer(model)
    except Exception as why:        # a size that is written into forward(), say
        raise rebuild.refusal(model, "channels", "torch-pruning does not follow its code "
                              f"({type(why).__name__}: {' '.join(str(why).split())})") from why
    if size_of(model) == size_of(task.teacher):
        raise rebuild.refusal(model, "channels", "it has no channels that can go")
    return model


def describe(teacher: torch.nn.Module, student: torch.nn.Module) -> str:
    """Rounding, and layers that cannot be cut, make that differ from the share in the spec."""
    pairs = [(after.weight.shape, teacher.get_submodule(name).weight.shape)
             for name, after in student.named_modules() if has_matrix(after)]
    return (f"channels removed from {sum(after != before for after, before in pairs)} of "
            f"{len(pairs)} layers, which leaves {100 * size_of(student) / size_of(teacher):.3g} % "
            "of the parameters")


def size_of(model: torch.nn.Module) -> int:
    return sum(p.numel() for p in model.parameters())
