"""Copies what a rank has learned, and puts it back: weights, buffers, averages and optimizers.

Counters, schedules, loaders and generators are no part of it. Nothing here is collective.
"""
from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, TypedDict

import torch

from ...common.local_steps.outer import Outer
from ...common.tensors.companions import BUFFERS, Companions
from ...common.tensors.inventory import Inventory
from ...common.tensors.local_shards import is_distributed, local
from ..state.frozen import Frozen
from ..sync.merges import mending

BEST = re.compile(r"state/(?:.*[^a-z])?best|state/.*(?:Best|BEST)")


class Copy(TypedDict):
    tensors: dict[str, torch.Tensor]
    slots: dict[str, Any]       # of the optimizers; None: the weight had no state yet
    outer: dict[str, Any] | None


@torch.inference_mode(False)
def _copied(value: Any) -> Any:
    """On the host, but a DTensor stays with its mesh."""
    if isinstance(value, torch.Tensor):
        plain = value.detach()
        return plain.clone() if is_distributed(value) else plain.to("cpu", copy=True)
    if isinstance(value, dict):
        return {key: _copied(each) for key, each in value.items()}
    return type(value)(map(_copied, value)) if type(value) in (list, tuple) else value


def _put(saved: Any, live: Any, device: torch.device) -> Any:
    """In place where it fits, because a captured graph reads those very tensors."""
    if isinstance(saved, torch.Tensor):
        if not isinstance(live, torch.Tensor) or live.shape != saved.shape or live.is_sparse:
            return saved.to(device if saved.dim() else saved.device, copy=True)
        target = local(live)
        with torch.inference_mode(target.is_inference()):
            target.copy_(local(saved))
        return live
    if isinstance(saved, dict):
        old = live if isinstance(live, dict) else {}
        return {key: _put(each, old.get(key), device) for key, each in saved.items()}
    if type(saved) in (list, tuple):
        return type(saved)(_put(each, None, device) for each in saved)
    return saved


def _root(name: str) -> str:
    """The module or the container of a tensor."""
    return name.removeprefix(BUFFERS).rpartition("/")[0]


class Learned:
    def __init__(self, model: torch.nn.Module, named: Mapping[str, object], frozen: Frozen,
                 outer: Outer | None) -> None:
        self._model, self._named, self._frozen, self._outer = model, named, frozen, outer

    def _slots(self, inventory: Inventory) -> Iterator[tuple[str, Any, torch.Tensor]]:
        """The name of each, the state of its optimizer, and its weight."""
        for path, optimizer in mending.optimizers_in(self._named).items():
            for weight in (each for group in optimizer.param_groups for each in group["params"]):
                if name := inventory.names.get(id(weight)):
                    yield f"{path}/{type(optimizer).__name__}/{name}", optimizer.state, weight

    def _tensors(self, companions: Companions) -> dict[str, torch.Tensor]:
        """The best weights so far belong to a score, which stays."""
        parameters = companions.inventory.parameters
        shapes = {each.shape for each in parameters.values()}
        in_slots = {id(each) for _, state, weight in self._slots(companions.inventory)
                    for each in state.get(weight, {}).values()}
        mirrors = {each.group for each in companions.found.values()
                   if each.tensor.dim() > 1 and each.tensor.shape in shapes}
        found = parameters | {
            name: each.tensor for name, each in companions.found.items()
            if id(each.tensor) not in in_slots and (
                name.startswith(BUFFERS)
                or (each.group in mirrors and each.tensor.shape in shapes))}
        trained = {id(weight) for _, _, weight in self._slots(companions.inventory)}
        groups = {_root(name) for name, each in parameters.items() if id(each) in trained}
        return {name: each for name, each in found.items()
                if id(each) in trained or not BEST.search(name)
                or (_root(name) in groups and BEST.search(_root(name)))}

    def take(self) -> Copy:
        companions = Companions(self._model, self._named, ())
        resting = self._frozen.unchanged(companions.inventory.parameters)
        outer = self._outer.state_dict() if self._outer else None
        copy: Copy = _copied({
            "tensors": {name: each for name, each in self._tensors(companions).items()
                        if name not in resting},
            "slots": {name: state.get(weight)
                      for name, state, weight in self._slots(companions.inventory)},
            "outer": outer and {"common": outer["common"], "momentum": outer["momentum"]}})
        return copy

    @staticmethod
    def add(copy: Copy, names: Iterable[str], parameters: Mapping[str, torch.Tensor]) -> None:
        """Before the first step of weights that were frozen."""
        copy["tensors"].update({name: _copied(parameters[name]) for name in names
                                if name not in copy["tensors"] and name in parameters})

    @staticmethod
    def entries(copy: Copy) -> list[str]:
        """The keys of `state` that have tensors in it."""
        paths = (name.removeprefix(BUFFERS).split("/") for name in copy["tensors"])
        return sorted({path[1] for path in paths if len(path) > 1 and path[0] == "state"})

    def fits(self, copy: Copy, is_own: bool) -> bool:
        """Another rank may have held other parts, and a resume may have another mode."""
        return bool(copy["outer"]) == bool(self._outer) and (is_own or copy["slots"].keys() == {
            name for name, _, _ in self._slots(Inventory(self._model, self._named))})

    def put(self, copy: Copy) -> None:
        companions = Companions(self._model, self._named, ())
        parameters = companions.inventory.parameters
        live = {name: each for name, each in self._tensors(companions).items()
                if name in copy["tensors"]}
        for name, each in live.items():
            _put(copy["tensors"][name], each, each.device)
        companions.keep(live)
        for name, state, weight in self._slots(companions.inventory):
            if copy["slots"].get(name) is None:
                state.pop(weight, None)
            else:
                state[weight] = _put(copy["slots"][name], state.get(weight), weight.device)
        mending.clear_gradients(parameters, self._named)
        if self._outer and (saved := copy["outer"]):
            self._outer.trail.accept(companions.found, live)
            outer = self._outer.state_dict()
            for name, common in outer["common"].items():
                _put(saved["common"].get(name, parameters[name]), common, common.device)
            for name, memory in outer["momentum"].items():
                _put(saved["momentum"].get(name, torch.zeros_like(memory)), memory, memory.device)
