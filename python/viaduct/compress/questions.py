"""What the gate asks a script's model, and which metric fits its answers."""
from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping

import torch

from .batches import Batch, Inputs, Model, Tensors, count_of, target_of, to_cpu, values_of
from .needs import ExportError
from .scores import IGNORED, Metric, Question


def tokens_at(inputs: Tensors) -> int | None:
    """The place of the token ids: the integer matrix with the largest values, unlike a mask."""
    found = [i for i, t in enumerate(inputs) if t.dim() == 2 and t.shape[1] > 1
             and t.dtype in (torch.int32, torch.int64)]
    return max(found, key=lambda i: int(inputs[i].max())) if found else None


def _own_tokens(batch: Batch, tokens: torch.Tensor) -> torch.Tensor:
    """The targets of a causal model whose batches have none."""
    mask = batch.get("attention_mask") if isinstance(batch, Mapping) else None
    if not isinstance(mask, torch.Tensor) or mask.shape != tokens.shape:
        return tokens
    # With padding on the left, nothing predicts the first token.
    predicted = torch.cat([mask[:, :1], mask[:, 1:] * mask[:, :-1]], 1)
    return tokens.masked_fill(predicted == 0, IGNORED)


def _is_causal(model: Model, inputs: Tensors, at: int, target: torch.Tensor) -> bool:
    """Whether it gives a score to each token at each position, from earlier tokens only."""
    places = (target[:, 1:] != IGNORED).nonzero()
    if not len(places):
        return False
    row, before = places[-1].tolist()
    one = [t[row:row + 1] if t.shape[:1] == target.shape[:1] else t for t in inputs]
    changed = [t.clone() for t in one]
    changed[at][0, before + 1] = abs(int(one[at][0, before + 1]) - 1)
    try:
        with torch.no_grad():
            first, second = model(*one)[0], model(*changed)[0]
    except (RuntimeError, ValueError, IndexError):      # the inputs depend on each other
        return False
    return (first.dim() == 3 and first.shape[:2] == one[at].shape
            and first.shape[2] > int(inputs[at].max())
            and torch.allclose(first[0, before], second[0, before], rtol=1e-4, atol=1e-4)
            and not torch.equal(first[0, before + 1], second[0, before + 1]))


def _agree(target: torch.Tensor, tokens: torch.Tensor) -> bool:
    return bool(((target == tokens) | (target == IGNORED)).all())


class Questions:
    """The same questions at each pass: the gate pairs the answers by their order.

    It finds the metric from the first batch, because a class name says too little: a wrapper hides
    a language model, and a script may have shifted the labels itself.
    """

    def __init__(self, data: Iterable[Batch], inputs: Callable[[Batch], Inputs], model: Model,
                 function: Callable | None, named_causal: bool, seed: int) -> None:
        self._data, self._inputs, self._seed = data, inputs, seed
        self._own_targets = False
        with torch.random.fork_rng(devices=[]):
            self.total = count_of(data)
        with contextlib.closing(self._ask()) as questions:
            first = next(questions, None)
        if first is None:
            raise ExportError("the evaluation data has no batch")
        self.tokens_at = tokens_at(first.inputs)
        self.metric = (Metric("custom", function=function) if function
                       else self._find_metric(first, model, named_causal))

    def _find_metric(self, first: Question, model: Model, named_causal: bool) -> Metric:
        target, at = first.target, self.tokens_at
        if at is not None and (target is None or target.shape == first.inputs[at].shape):
            tokens = first.inputs[at]
            wanted = _own_tokens(first.batch, tokens) if target is None else target
            same = _agree(wanted, tokens)
            if not same and _agree(wanted[:, :-1], tokens[:, 1:]):
                return Metric("perplexity")
            if named_causal or (same and _is_causal(model, first.inputs, at, wanted)):
                self._own_targets = target is None
                return Metric("perplexity", shifted=True)
        return Metric("loss" if target is not None and target.dim() > 1 else "accuracy")

    def _ask(self) -> Generator[Question, None, None]:
        with torch.random.fork_rng(devices=[]):     # a loader that shuffles, a collator that masks
            torch.default_generator.manual_seed(self._seed)
            for batch in map(to_cpu, self._data):
                inputs, target = values_of(self._inputs(batch)), target_of(batch)
                if self._own_targets and self.tokens_at is not None:
                    target = _own_tokens(batch, inputs[self.tokens_at])
                yield Question(inputs, target, batch)

    def __iter__(self) -> Iterator[Question]:
        return self._ask()
