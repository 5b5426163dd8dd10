"""Reads from the autograd graph of a loss how it treats the samples of a batch.

Nothing is computed again. A compiled region is one opaque node.
"""
from __future__ import annotations

import math
from typing import Any

import torch

MEAN, SUM = 1, 2        # of at::Reduction
# Data enters the graph where one of these has an input without gradient.
LAYERS = {"Addmm", "Mm", "Bmm", "Convolution", "Linear", "MkldnnRnnLayer"}
OPAQUE = {"CompiledFunction", "CheckpointFunction"}
SOURCES = {"Embedding", "EmbeddingBag", "CudnnRnn", *OPAQUE}
PRODUCTS = {"Mm", "Bmm"}
DISTANCES = {"Cdist", "EuclideanDist", "Pdist"}
BATCH_NORMS = {"NativeBatchNorm", "CudnnBatchNorm", "MiopenBatchNorm"}
CROSS_ENTROPIES = {"NllLoss", "NllLoss2D"}
LINEAR = {"Add", "Sub", "Rsub", "Neg", "ToCopy", "Clone", "View", "Squeeze", "Unsqueeze"}
CURVED = {"Sqrt", "Rsqrt", "Log", "Log1P", "Log10", "Exp", "Pow", "Reciprocal", "Abs"}

Node = Any


def kind_of(node: Node) -> str:
    """Addmm for AddmmBackward0."""
    return type(node).__name__.split("Backward")[0]


def inputs_of(node: Node) -> list[Node]:
    return [child for child, _ in node.next_functions if child is not None]


def shape_of(node: Node, output: int = 0) -> tuple[int, ...] | None:
    """Of the result of the forward operation."""
    try:
        return tuple(node._input_metadata[output].shape)
    except (AttributeError, IndexError, RuntimeError, TypeError):       # nested tensors have none
        return None


def saved(node: Node, name: str) -> torch.Tensor | None:
    """None where reading it would call a hook: activation checkpointing would compute again."""
    raw = getattr(node, f"_raw_saved_{name}", None)
    if getattr(raw, "unpack_hook", "unknown") is not None:
        return None
    try:
        return getattr(node, f"_saved_{name}")      # type: ignore[no-any-return]
    except RuntimeError:        # an earlier backward pass has freed it
        return None


def nodes_of(loss: torch.Tensor) -> list[Node]:
    """Each after its inputs."""
    found: list[Node] = []
    seen: set[Node] = set()
    stack = [(loss.grad_fn, False)] if loss.grad_fn else []
    while stack:
        node, expanded = stack.pop()
        if expanded:
            found.append(node)
        elif node not in seen:
            seen.add(node)
            stack += [(node, True), *((child, False) for child in inputs_of(node))]
    return found


def leaves_of(loss: torch.Tensor) -> list[torch.Tensor]:
    """The tensors that get a gradient."""
    return [node.variable for node in nodes_of(loss) if kind_of(node) == "AccumulateGrad"]


class Graph:
    """Of the loss of `samples` samples."""

    def __init__(self, loss: torch.Tensor, samples: int) -> None:
        self._samples, self._nodes = samples, nodes_of(loss)
        self._of_data: set[Node] = set()    # unlike what is computed from weights alone
        for node in self._nodes:
            kind, inputs = kind_of(node), inputs_of(node)
            operands = node.next_functions[kind == "Addmm":][:2]    # a bias may be missing
            if (kind in SOURCES or any(child in self._of_data for child in inputs)
                    or (kind in LAYERS and any(child is None for child, _ in operands))):
                self._of_data.add(node)
        self._terms = self._split(loss.grad_fn)

    def _split(self, root: Node) -> dict[Node, Node | None]:
        """The terms of which the loss is a weighted sum, each with the nearest node that scales
        it."""
        terms: dict[Node, Node | None] = {}
        seen: set[Node] = set()
        stack: list[tuple[Node, Node | None]] = [(root, None)]
        while stack:
            node, scaled_by = stack.pop()
            if node in seen or node not in self._of_data:
                continue
            seen.add(node)
            kind, inputs = kind_of(node), [n for n in inputs_of(node) if n in self._of_data]
            scales = len(inputs) == 1 and (
                kind == "Mul" or (kind == "Div" and node.next_functions[0][0] is inputs[0]))
            if scales or kind in LINEAR:
                stack += [(child, node if scales else scaled_by) for child in inputs]
            else:
                terms[node] = scaled_by
        return terms

    def is_opaque(self) -> bool:
        return any(kind_of(node) in OPAQUE for node in self._nodes)

    def normalizes_batch(self) -> bool:
        """Instance norm and standardized weights use the same operation, on a batch of one."""
        return any(kind_of(node) in BATCH_NORMS and node._saved_training
                   and (shape_of(node) or (1,))[0] > 1 for node in self._nodes)

    def compares_samples(self) -> bool:
        """Two activations give a matrix of all pairs of samples, or their covariance."""
        sizes = {self._samples, 2 * self._samples}      # two views of each sample
        for node in self._nodes if self._samples > 1 else []:
            kind = kind_of(node)
            if (kind not in PRODUCTS | DISTANCES
                    or not all(child in self._of_data for child, _ in node.next_functions)):
                continue
            result, left = shape_of(node), shape_of(*node.next_functions[0])
            if not result or not left or math.prod(left[:-2]) != 1:     # attention, by sample
                continue
            if kind in DISTANCES and left[-2] in sizes:
                return True
            if kind in PRODUCTS and (set(result[-2:]) <= sizes or left[-1] == self._samples):
                return True
        return False

    def labels_are_positions(self) -> bool:
        """Sample i has the label i, as with in-batch negatives."""
        for node in self._nodes:
            if kind_of(node) != "NllLoss":
                continue
            scores, labels = shape_of(*node.next_functions[0]), saved(node, "target")
            if (scores and labels is not None and labels.shape == (self._samples,)
                    and scores[-1] % self._samples == 0 and scores[-1] <= 2 * self._samples
                    and labels.tolist() == list(range(self._samples))):
                return True
        return False

    def bends_a_total(self) -> bool:
        """A term is a curved function of a total over the batch, as Dice and RMSE are."""
        count = sum(kind_of(node) in CURVED | {"Mul", "Div"} for node in self._terms)
        # A Python loop over the samples makes the same terms for each.
        return count > 0 and (self._samples == 1 or count % self._samples != 0)

    def sums_samples(self) -> bool:
        return any(getattr(node, "_saved_reduction", None) == SUM and scaled_by is None
                   for node, scaled_by in self._terms.items())

    def divisors(self) -> list[float]:
        """Per sample: what the terms that are means divide by, such as tokens or class weights."""
        found: list[torch.Tensor | None] = []
        for node, scaled_by in self._terms.items():
            reduction = getattr(node, "_saved_reduction", None)
            if kind_of(node) in CROSS_ENTROPIES and reduction == MEAN:
                found.append(saved(node, "total_weight"))
            elif ((reduction == SUM or kind_of(node) == "Sum") and kind_of(scaled_by) == "Div"
                  and len(inputs_of(scaled_by)) == 1):
                found.append(saved(scaled_by, "other"))
        return [float(divisor) / self._samples for divisor in found if divisor is not None]
