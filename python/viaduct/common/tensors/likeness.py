"""Tells by their values which tensors follow the weights. No class and no name decides that.

A copy has a weight's values in the narrower of their types, as a master weight has. A twin only
resembles a weight, as a moving average or the slow weights of Lookahead do.
"""
from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import torch

from .companions import Companion, Companions, is_plain
from .inventory import Inventory, layout_of
from .local_shards import is_distributed, local

SAMPLE_ELEMENTS = 256
NEAR, VERY_NEAR = 0.5, 0.01     # the squared distance, as a share of the larger squared norm
SUSPECT_ELEMENTS = 32           # a smaller tensor has a weight's shape by chance
CORRELATED = 0.5
SIGMAS = 6                      # by which a correlation must exceed chance
KEY_SHARE = 0.1                 # of the elements under one key of an optimizer's state
FLAT = "flat/"                  # begins the name of several weights in one vector
Tensors = Mapping[str, torch.Tensor]
Found = Mapping[str, Companion]


class Sample(NamedTuple):
    shape: torch.Size       # of this rank's part
    values: torch.Tensor    # on the CPU


def on_host(tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Copies of small tensors, with one wait for each GPU and type."""
    alike: dict[object, list[int]] = {}
    for i, each in enumerate(tensors):
        alike.setdefault((each.device, each.dtype), []).append(i)
    found = list(tensors)
    for group in alike.values():
        flat = torch.cat([tensors[i].reshape(-1) for i in group]).cpu()
        for i, part in zip(group, flat.split([tensors[i].numel() for i in group])):
            found[i] = part
    return found


def is_real(tensor: torch.Tensor) -> bool:
    return tensor.is_floating_point() and tensor.element_size() > 1 and is_plain(tensor)


def samples(tensors: Tensors) -> dict[str, Sample]:
    """The same elements of tensors of one shape, whatever their order in memory."""
    parts = {name: local(each) for name, each in tensors.items() if is_real(each)}
    picked = []
    for part in parts.values():
        some = part.reshape(-1)[::part.numel() // SAMPLE_ELEMENTS | 1]
        picked.append(some if part.is_contiguous() else some.clone())
    return {name: Sample(part.shape, values)
            for (name, part), values in zip(parts.items(), on_host(picked))}


def agree(a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
    """For each element, in the narrower type, and on the device of `a`."""
    dtype = min(a.dtype, b.dtype, key=lambda each: each.itemsize)
    return a.to(dtype) == b.to(a.device, dtype)


def _stacks(weights: Mapping[str, Sample]) -> dict[object, list[tuple[list[str], torch.Tensor]]]:
    """By shape: the names and samples of each type."""
    names: dict[object, dict[torch.dtype, list[str]]] = {}
    for name, (shape, values) in weights.items():
        names.setdefault(shape, {}).setdefault(values.dtype, []).append(name)
    return {shape: [(some, torch.stack([weights[name].values for name in some]))
                    for some in types.values()] for shape, types in names.items()}


def pairs(found: Found, own: Mapping[str, Sample], weights: Mapping[str, Sample]) -> dict[str, str]:
    """The weight whose sample each companion has. Equal weights, as of norms, go by their order."""
    stacks, paired = _stacks(weights), {}
    taken: set[tuple[str, str]] = set()
    for name, (shape, values) in own.items():
        _, group, _, owner = found[name]
        equal = [each for some, stack in stacks.get(shape, ())
                 for each, is_equal in zip(some, agree(stack, values).all(1).tolist())
                 if is_equal and not each.startswith(FLAT)
                 and (each == owner or owner not in weights)]
        if equal:
            paired[name] = next((each for each in equal if (group, each) not in taken), equal[0])
            taken.add((group, paired[name]))
    return paired


def _flats(inventory: Inventory, weights: Tensors, found: Found) -> dict[str, torch.Tensor]:
    """The weights of a module, an optimizer or its group in one vector, if some has that length."""
    lengths = {len(each.tensor) for each in found.values() if each.tensor.dim() == 1}
    if not lengths or any(map(is_distributed, weights.values())):
        return {}
    sets: dict[object, list[str]] = {}
    for name in weights:
        for end in (0, *(i for i, letter in enumerate(name) if letter in "./")):
            sets.setdefault((name[:end], name.startswith("state/")), []).append(name)
    for optimizer in (each for some in inventory.optimizers.values() for each in some):
        for group in optimizer.param_groups:
            names = [inventory.names.get(id(each), "") for each in group["params"]]
            sets[id(group)] = [name for name in names if name in weights]
            sets.setdefault(id(optimizer), []).extend(sets[id(group)])
    return {f"{FLAT}{i}": torch.cat([local(weights[name]).flatten().cpu() for name in some])
            for i, some in enumerate(dict.fromkeys(map(tuple, sets.values())))
            if sum(weights[name].numel() for name in some) in lengths and len(some) > 1
            and any(weights[name].dim() > 1 for name in some)}


class Likeness:
    """common: the trained weights at the last merge."""

    def __init__(self, companions: Companions, common: Tensors) -> None:
        found = self._found = companions.found
        inventory = companions.inventory
        self._shapes = Counter(
            each.shape for name, each in (inventory.parameters | inventory.buffer_tensors()).items()
            if name in common or not name.startswith("state/"))
        weights = self._weights = {name: each for name, each in inventory.parameters.items()
                                   if name in common and is_real(each)}
        flats = _flats(inventory, weights, found)
        flat = {each.shape for each in flats.values()}
        parts = {*flat, *(local(each).shape for each in weights.values())}
        own = samples({name: each.tensor for name, each in found.items()
                       if local(each.tensor).shape in parts})
        needed = {sample.shape for sample in own.values()}
        theirs = {name: each for name, each in weights.items() if local(each).shape in needed}
        theirs.update(flats)
        sampled, layouts = samples(theirs), set(map(layout_of, theirs.values()))
        #: Those with the shape and placements of a weight.
        self.shaped = {name for name in own if layout_of(found[name].tensor) in layouts}
        matrices = {*flat, *(each.shape for each in weights.values() if each.dim() > 1)}
        #: Those whose shape alone suggests that they belong to the model.
        self.suspects = {name for name, each in found.items() if each.tensor.shape in matrices
                         and each.tensor.numel() >= SUSPECT_ELEMENTS and not each.optimizer}
        equal = self._confirmed(pairs(found, own, sampled), common)
        self.unequal = {name for name in own if name not in equal and not found[name].optimizer}
        #: The weight of each copy.
        self.copies = self._copies(equal, own)
        stacks = _stacks(sampled)
        # Statistics of a layer's outputs correlate with its bias, so a vector proves little.
        self.twins = self._twins({
            name: _resemblance(values, torch.cat([each.double() for _, each in stacks[shape]]),
                               len(shape) > 1 or shape in flat or bool(found[name].optimizer))
            for name, (shape, values) in own.items()
            if name in self.shaped and not (name in equal and found[name].optimizer)})

    def _confirmed(self, paired: Mapping[str, str], common: Tensors) -> dict[str, tuple[str, bool]]:
        """Those that agree in all elements, with their weight and whether that has moved."""
        flags = on_host([torch.stack([agree(local(self._weights[weight]), local(other)).all()
                                      for other in (self._found[name].tensor, common[weight])])
                         for name, weight in paired.items()])
        return {name: (weight, not rests)
                for (name, weight), (is_equal, rests) in zip(paired.items(), flags) if is_equal}

    def _keys_with(self, names: Iterable[str]) -> set[str]:
        """Of optimizers. A few moments resemble weights that began as zeros or ones, by chance."""
        chosen, excess = set(names), dict[str, float]()
        held = {name: each for name, each in self._found.items()
                if each.optimizer and (name in self.shaped or name in chosen)}
        with_matrices = {each.group for each in held.values() if each.tensor.dim() > 1}
        for name, each in held.items():
            if each.tensor.dim() > 1 or each.group not in with_matrices:
                excess[each.group] = (excess.get(each.group, 0)
                                      + each.tensor.numel() * ((name in chosen) - KEY_SHARE))
        return {group for group, elements in excess.items() if elements > 0}

    def _copies(self, equal: Mapping[str, tuple[str, bool]],
                own: Mapping[str, Sample]) -> dict[str, str]:
        """A frozen reference also equals a weight that has not moved, and must stay."""
        moving = {self._found[name].group for name, (_, has_moved) in equal.items() if has_moved}
        keys = self._keys_with(equal) & (
            moving | {self._found[name].group for name in equal if own[name].values.any()})
        # At a rate of 0 all weights rest, but the outer momentum moves them.
        moving |= keys - {self._found[name].group for name in own if name not in equal}
        return {name: weight for name, (weight, _) in equal.items()
                if (each := self._found[name]).group in keys or not each.optimizer
                if each.group in moving or (
                    each.optimizer
                    and each.tensor.element_size() > self._weights[weight].element_size())}

    def _twins(self, judged: Mapping[str, _Resemblance]) -> set[str]:
        found = self._found
        # Such an optimizer may compute the weights from several tensors, as MADGRAD does.
        near = [name for name, each in judged.items() if each.elements > 1
                and each.distance < (NEAR if each.is_correlated else VERY_NEAR)]
        keys = self._keys_with([*near, *self.copies])
        optimizers = {found[name].optimizer for name in near if found[name].group in keys}
        twins = {name for name, each in judged.items() if (
            found[name].optimizer in optimizers if found[name].optimizer else each.is_correlated)}
        groups: dict[str, list[str]] = {}
        for name, companion in found.items():
            if not companion.optimizer and is_real(companion.tensor):
                groups.setdefault(companion.group, []).append(name)
        for names in groups.values():
            twins.update(self._mirror(names, {n: judged[n] for n in names if n in judged}))
        return twins

    def _mirror(self, names: list[str], judged: Mapping[str, _Resemblance]) -> list[str]:
        """A bias is too small to be judged alone. It counts if its container mirrors a model."""
        counts = Counter(self._found[name].tensor.shape for name in names)
        votes = sum(each.elements * (1 if each.is_correlated or each.distance < NEAR else -1)
                    for each in judged.values())
        is_whole = all(each.shape in counts for each in self._weights.values())
        if votes <= 0 or not (is_whole or any(each.is_correlated for each in judged.values())):
            return []
        return [name for name in names
                if counts[(shape := self._found[name].tensor.shape)] <= self._shapes[shape]
                and ((is_whole and len(shape))
                     or (name in judged and judged[name].distance < NEAR))]


def resembles(sample: torch.Tensor, weight: torch.Tensor) -> bool:
    """Of the samples of two matrices."""
    found = _resemblance(sample, weight.double().unsqueeze(0), True)
    return found.distance < (NEAR if found.is_correlated else VERY_NEAR) and found.elements > 1


class _Resemblance(NamedTuple):
    """To the nearest weight."""

    elements: int
    distance: float
    is_correlated: bool


def _resemblance(sample: torch.Tensor, weights: torch.Tensor, may_correlate: bool) -> _Resemblance:
    own = sample.double()
    distances = (weights - own).square().sum(1) / weights.square().sum(1).maximum(own.dot(own))
    own, weights = own - own.mean(), weights - weights.mean(1, keepdim=True)
    correlations = weights @ own / (weights.norm(dim=1) * own.norm())
    # A few large elements weigh like a small sample.
    effective = float((own.dot(own).square() / own.pow(4).sum()).nan_to_num(1))
    least = max(CORRELATED, SIGMAS / math.sqrt(min(3 * effective, len(own))))
    return _Resemblance(len(own), float(distances.nan_to_num(math.inf).min()),
                        may_correlate and bool((correlations > least).any()))
