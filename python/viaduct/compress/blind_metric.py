"""Finds a metric= that ignores the output, with which each file would pass the gate."""
from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch

from .batches import Model, Tensors
from .scores import Question

ADVICE = ("metric= gives the same scores when the model's output is replaced by noise, so the gate "
          "cannot judge a compressed model. Compute the score from the metric's first argument, "
          "the output, and do not call the model in it")
SCALES = (1, -1000)     # of the same noise: each best class and each sign changes
ONLY_SHAPE = {"__get__", "__len__", "size", "dim", "numel"}


def _watched(read: set[str]) -> type[torch.Tensor]:
    """A class of tensors that notes the functions which get their values."""
    class Watched(torch.Tensor):
        @classmethod
        def __torch_function__(cls, func: Any, types: Any, args: Any = (),
                               kwargs: Any = None) -> Any:
            read.update({getattr(func, "__name__", "")} - ONLY_SHAPE)
            return super().__torch_function__(func, types, args, kwargs)
    return Watched


def _noise(like: torch.Tensor, scale: int, generator: torch.Generator) -> torch.Tensor:
    values = torch.randn(like.shape, generator=generator).mul_(scale)
    return (values if like.is_floating_point() else values > 0).to(like.dtype)


class Probe:
    """Remembers the shapes of a model's outputs, and shows the metric noise in their place."""

    def __init__(self) -> None:
        self._outputs: list[Tensors] = []
        self.calls_model = self.reads_output = False

    def recording(self, model: Model) -> Model:
        def call(*inputs: torch.Tensor) -> Tensors:
            out = model(*inputs)
            self._outputs.append(tuple(torch.empty_like(t, device="meta") for t in out))
            return out
        self._outputs = []
        return call

    def _scores(self, metric: Callable, questions: Iterable[Question], scale: int,
                kind: type[torch.Tensor]) -> torch.Tensor | None:
        """None if the metric rejects noise. Always a whole pass: it may count its calls."""
        generator, parts, rejected = torch.Generator().manual_seed(0), [], False
        for question, shapes in zip(questions, self._outputs):
            out = tuple(_noise(like, scale, generator).as_subclass(kind) for like in shapes)
            try:
                value = metric(out[0] if len(out) == 1 else out, question.batch)
                parts.append(torch.as_tensor(value).detach().cpu().reshape(-1).double())
            except Exception:       # it has accepted the model's own output
                rejected = True
        return None if rejected else torch.cat(parts)

    def is_blind(self, metric: Callable, questions: Iterable[Question], scores: torch.Tensor,
                 module: torch.nn.Module) -> bool:
        """scores: of the recorded outputs. Sets `calls_model` if the metric calls the module."""
        read: set[str] = set()
        hooks = [each.register_forward_pre_hook(lambda *_: setattr(self, "calls_model", True))
                 for each in module.modules() if not isinstance(each, torch.jit.ScriptModule)]
        try:
            for scale in SCALES:
                spoiled = self._scores(metric, questions, scale, _watched(read))
                if (spoiled is None or spoiled.shape != scores.shape
                        or not torch.allclose(spoiled, scores, rtol=1e-6, atol=0)):
                    return False
        finally:
            for hook in hooks:
                hook.remove()
        self.reads_output = bool(read)
        # A model that gets no sample right has the same scores as noise by an honest metric, too.
        return not (read and not self.calls_model and len(scores.unique()) == 1)
