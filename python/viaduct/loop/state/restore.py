"""Puts a seal or a checkpoint into the live objects of one rank."""
from __future__ import annotations

import functools
import itertools
from collections.abc import Collection, Mapping, MutableMapping
from typing import Any, TypeVar

import torch

from ...common.tensors import generators
from ...common.tensors.inventory import Inventory
from ...common.tensors.local_shards import local
from ...errors import ViaductError
from . import optimizer_state
from .edits import Edits, OtherScriptError
from .frozen import Frozen, hashes_of
from .reader import Source
from .tensor_file import DTYPE_NAMES
from .tree import Origins
from .tree_reader import Reader

T = TypeVar("T")
SAME_SCRIPT = "Go on with the model and the state that were saved, or start a new run."


def _other_script(text: str) -> OtherScriptError:
    return OtherScriptError(f"{text}. {SAME_SCRIPT}")


def extras_of(module: torch.nn.Module) -> list[tuple[str, str]]:
    """The methods that get and set what a module has beyond parameters and buffers."""
    kind: type = module.__class__
    return _extras_of(kind)


@functools.cache
def _extras_of(kind: type) -> list[tuple[str, str]]:
    def own(name: str) -> bool:
        return getattr(kind, name) is not getattr(torch.nn.Module, name)

    found = [("get_extra_state", "set_extra_state")] if own("get_extra_state") else []
    if own("state_dict") and own("load_state_dict") and not kind.__module__.startswith("torch."):
        found.append(("state_dict", "load_state_dict"))     # its parameters are only references
    return found


def _lists_optimizers(value: object) -> bool:
    """Such a list stays as it is: a rank of another pipeline has more or fewer of them."""
    return isinstance(value, (list, tuple)) and bool(value) and all(
        isinstance(item, torch.optim.Optimizer) for item in value)


class Restore:
    def __init__(self, source: Source, inventory: Inventory, origins: Origins, frozen: Frozen,
                 early: bool, edits: Edits) -> None:
        if source.rank not in source.trees:
            raise ViaductError(f"{source.name} holds no state")
        self._source, self._inventory, self._frozen, self._early = source, inventory, frozen, early
        self._edits = edits
        self._ranks = [(Reader(source, rank, inventory, origins, edits), source.trees[rank])
                       for rank in source.ranks()]

    def _section(self, name: str) -> dict[str, tuple[Reader, Any]]:
        """Each entry from the preferred rank; from the lowest that has it, in a pipeline."""
        found: dict[str, tuple[Reader, Any]] = {}
        for reader, tree in self._ranks:
            for key, node in tree[name].items():
                found.setdefault(key, (reader, node))
        return self._restored(found)

    def _restored(self, entries: Mapping[str, T]) -> dict[str, T]:
        return {key: each for key, each in entries.items() if not self._edits.is_fresh(key)}

    def check_names(self, named: Collection[str], of_site: set[str]) -> None:
        """Before anything is changed."""
        name, rows = self._source.name, self._section("parameters")
        edits, entries = self._edits, {f"state/{key}" for key in self._section("named")}
        own = {f"state/{key}" for key in named}
        if edits.allowed:
            edits.fresh |= own - entries
            edits.gone |= set() if self._early else entries - of_site
        saved = {key for key in (*rows, *entries) if not edits.is_gone(key)}
        mine = {key for key in (*self._inventory.parameters, *own) if not edits.is_fresh(key)}
        for lacking in sorted(mine - saved):
            raise _other_script(f"{name} has no '{lacking}'")
        # A seal has only the ranks of one node, so `saved` may be less than the site's.
        for excess in () if self._early else sorted(saved - of_site):
            raise _other_script(f"{name} has '{excess}', which the script lacks")
        for key, p in self._restored(self._inventory.parameters).items():
            dtype, shape = rows[key][1][:2]
            if (dtype, tuple(shape)) != (DTYPE_NAMES[p.dtype], p.shape):
                raise _other_script(f"{name} has '{key}' as {dtype} {tuple(shape)}, and the script "
                                    f"as {DTYPE_NAMES[p.dtype]} {tuple(p.shape)}")

    def all(self, named: MutableMapping[str, object], reseed: int) -> tuple[Any, set[str]]:
        gradients = self._parameters()
        self._modules()
        # Before the optimizers, whose groups a schedule's load_state_dict() may set.
        for key, (reader, node) in self._section("named").items():
            if key in named and not _lists_optimizers(named[key]):
                named[key] = reader.read(node, named[key], f"state/{key}")
        for key, optimizers in self._inventory.optimizers.items():
            if (self._edits.is_fresh(f"state/{key}")
                    or self._edits.fresh_objects.issuperset(map(id, optimizers))):
                continue
            saved = [(reader, tree["optimizers"][key]) for reader, tree in self._ranks
                     if key in tree["optimizers"]]
            if not saved:
                raise _other_script(f"{self._source.name} has no optimizer '{key}'")
            optimizer_state.restore(optimizers, saved, f"state/{key}", self._inventory,
                                    self._source.mine, self._early)
        reader, tree = self._ranks[0]
        if self._source.mine:
            generators.put(reader.read(tree["generators"], None, "generators", True),
                           self._inventory.gpus)
        else:
            generators.seed(reseed)
        own = self._source.own(self._inventory.parameters)
        return reader.read(own, None, "run", True), gradients

    def _parameters(self) -> set[str]:
        rows, kept = self._section("parameters"), set()
        parameters = self._restored(self._inventory.parameters)
        left_out = hashes_of({name: p for name, p in parameters.items()
                              if rows[name][1][4] is not None and not self._source.is_checkpoint})
        for name, p in parameters.items():
            reader, (dtype, shape, requires_grad, grad, start) = rows[name]
            key = f"parameters/{name}"
            if name not in left_out:
                reader.fill(key, p)
            elif left_out[name] != start[0]:
                raise ViaductError(f"the frozen parameter '{name}' has other values than before "
                                   "the restart. Viaduct does not copy large frozen parameters in "
                                   "each step: load them from a file, or seed what makes them.")
            if p.requires_grad != requires_grad:
                p.requires_grad_(bool(requires_grad))
            if isinstance(grad, list):
                p.grad = reader.read_beside(p, grad, p.grad, f"gradients/{name}", True)
                kept.add(name)
            elif grad is None:
                p.grad = None
            elif grad == "sparse":
                p.grad = torch.zeros(shape, dtype=p.dtype, device=p.device, layout=torch.sparse_coo)
            elif p.grad is None or p.grad.is_sparse:
                p.grad = torch.zeros_like(p, dtype=getattr(p, "grad_dtype", None))
            else:
                local(p.grad).zero_()
        self._frozen.unchanged(parameters)
        return kept | {name for name in self._ranks[0][1]["gradients"]
                       if name in self._inventory.parameters}

    def _modules(self) -> None:
        modules, buffers = self._restored(self._inventory.modules), self._section("buffers")
        module: torch.nn.Module | None
        for name, (module, key) in self._restored(self._inventory.buffers).items():
            if name not in buffers and key not in module._non_persistent_buffers_set:
                raise _other_script(f"{self._source.name} has no buffer '{name}'")
        for name, (reader, (node, persistent)) in buffers.items():
            at = max(name.rfind("."), name.rfind("/")) + 1
            module, key = self._inventory.buffers.get(name, (modules.get(name[:at]), name[at:]))
            if module is None or (key not in module._buffers and reader is not self._ranks[0][0]):
                continue        # of another stage of a pipeline
            near = next(itertools.chain(module.parameters(), self._inventory.parameters.values()),
                        None)
            value = reader.read_beside(near, node, module._buffers.get(key), f"buffers/{name}")
            if key in module._buffers:
                module._buffers[key] = value
            else:               # a forward pass has made it
                vars(module).pop(key, None)
                module.register_buffer(key, value, bool(persistent))
        for prefix, (_, training) in self._section("training").items():
            if prefix in modules:
                modules[prefix].training = bool(training)
        extras = self._section("extra")
        for prefix, module in modules.items():
            for get, put in extras_of(module):
                if prefix + get not in extras:
                    raise _other_script(f"{self._source.name} has no '{prefix}{get}()'")
                reader, node = extras[prefix + get]
                getattr(module, put)(reader.read(node, getattr(module, get)(), prefix + get, True))
