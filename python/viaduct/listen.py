"""What a run hears of a script's ordinary calls to torch: nobody need tell it twice.

- loss.backward(): the loss, for metrics.jsonl and the run page.
- torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0): the gradient at hand is that of a part
  of the batch; clipping it would not be clipping the batch's. The servers clip the whole one.
"""
from __future__ import annotations

import functools
import sys
from typing import Any, Callable, Dict, List, Tuple

import torch


def _replace_everywhere(old: Dict[str, Any],
                        new: Dict[str, Any]) -> List[Tuple[Dict[str, Any], str, Any]]:
    """In every module that has one of the functions under some name; returns where, and which."""
    wrappers = {id(each): functools.wraps(each)(new[name]) for name, each in old.items()}
    places = []
    for module in list(sys.modules.values()):
        names = getattr(module, "__dict__", {})
        for name, value in list(names.items()):
            if id(value) in wrappers:
                names[name] = wrappers[id(value)]
                places.append((names, name, value))
    return places


class Listener:
    """While a run is joined. heard(loss): a scalar; clip(largest norm): the norm; done(): a
    backward pass has ended."""

    def __init__(self, heard: Callable[[torch.Tensor], None], trained: List[torch.Tensor],
                 clip: Callable[[float], torch.Tensor],
                 done: Callable[[], None] = lambda: None) -> None:
        self._backward = backward = torch.Tensor.backward

        @functools.wraps(backward)
        def listening(loss: torch.Tensor, *args: Any, **kwargs: Any) -> None:
            if loss.numel() == 1:
                heard(loss)
            backward(loss, *args, **kwargs)
            done()

        torch.Tensor.backward = listening       # type: ignore[method-assign]
        def ours(parameters: Any) -> Tuple[List[torch.Tensor], bool]:
            given = [parameters] if torch.is_tensor(parameters) else list(parameters)
            theirs = {id(p) for p in given}
            missing = [p for p in trained if id(p) not in theirs]
            if len(missing) < len(trained) and any(p.grad is not None for p in missing):
                raise ValueError("in a run the servers clip the gradient of all parameters at "
                                 "once, and these are a part of them. Give model.parameters().")
            return given, len(missing) < len(trained)

        def norm(parameters: Any, max_norm: float, norm_type: float = 2.0, *args: Any,
                 **kwargs: Any) -> torch.Tensor:
            given, own = ours(parameters)
            if not own:
                return old["clip_grad_norm_"](given, max_norm, norm_type, *args, **kwargs)
            if float(norm_type) != 2.0:
                raise ValueError("in a run the servers clip the gradient by its 2-norm; "
                                 f"norm_type={norm_type} is not supported.")
            return clip(float(max_norm))

        def with_norm(parameters: Any, max_norm: float, *args: Any, **kwargs: Any) -> None:
            given, own = ours(parameters)
            if own:
                clip(float(max_norm))
            else:
                old["clip_grads_with_norm_"](given, max_norm, *args, **kwargs)

        def value(parameters: Any, *args: Any, **kwargs: Any) -> None:
            given, own = ours(parameters)
            if own:
                raise ValueError("clip_grad_value_ would clip the gradient of a part of the batch, "
                                 "not the batch's. Use run.clip_grad_norm_(max_norm).")
            old["clip_grad_value_"](given, *args, **kwargs)

        new = {"clip_grad_norm_": norm, "clip_grads_with_norm_": with_norm,
               "clip_grad_value_": value}
        old = {name: getattr(torch.nn.utils, name) for name in new if hasattr(torch.nn.utils, name)}
        self._undo = _replace_everywhere(old, new)

    def stop(self) -> None:
        torch.Tensor.backward = self._backward      # type: ignore[method-assign]
        for names, name, old in self._undo:
            names[name] = old
        self._undo = []
