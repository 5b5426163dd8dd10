"""Lists the tensors and the settings of a module. It reads no value, and calls no hook."""
from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

from ..tensors.local_shards import WRAPPED, is_distributed
from .format import Pretrained, Settings, Shape, encode
from .settings import harmless

DEPTH_MAX = 100
_HEADS = frozenset({"num_heads", "n_heads", "n_head"})      # tensor parallelism divides them
# Numbers that change what a layer computes, but no shape. `scaling` is also that of an adapter.
_NUMBERS = _HEADS | {"eps", "scaling", "stride", "padding", "dilation", "negative_slope",
                     "num_groups", "approximate"}
_LIBRARIES = "torch.nn.", "transformers.", "peft."      # a program's own `eps` may be a schedule
_OF_ADAPTERS = frozenset({"peft_config", "_peft_config", "_active_adapter", "active_adapter"})
_CONFIGS = "config", "generation_config"
_WATCHED = _NUMBERS | _OF_ADAPTERS


class Kind(NamedTuple):
    is_parallel: bool
    is_flat: bool       # the wrapper of FSDP 1
    numbers: frozenset[str]
    activation: str
    pretrained: str


class Held(NamedTuple):
    prefix: str
    key: str
    tensor: torch.Tensor
    shape: Shape        # of the whole tensor
    is_parameter: bool
    is_persistent: bool = True
    flat: object = None     # what identifies it, if FSDP 1 or ZeRO 3 keep its values elsewhere


@functools.cache
def kind_of(kind: type) -> Kind:
    names = [each.__name__ for each in kind.__mro__]
    library = (each.__name__ for each in kind.__mro__
               if str(each.__module__).startswith("transformers.models."))
    return Kind("DistributedDataParallel" in names or "DataParallel" in names,
                "FullyShardedDataParallel" in names,
                _NUMBERS if str(kind.__module__).startswith(_LIBRARIES) else _HEADS,
                kind.__name__ * (kind.__module__ == "torch.nn.modules.activation"),
                next(library, kind.__name__) * ("PreTrainedModel" in names))


def _visit(module: Any, prefix: str, above: set[int], found: list[tuple[str, Any, Kind]]) -> None:
    found.append((prefix, module, kind := kind_of(module.__class__)))
    if (children := module._modules) and len(above) < DEPTH_MAX:
        above.add(id(module))
        for key, child in list(children.items()):
            if child is not None and id(child) not in above:
                is_wrapped = key in WRAPPED or (kind.is_parallel and key == "module")
                _visit(child, prefix if is_wrapped else f"{prefix}{key}.", above, found)
        above.remove(id(module))


def modules_of(root: torch.nn.Module) -> list[tuple[str, Any, Kind]]:
    """With their prefixes, which name no wrapper. A shared module appears under each name."""
    found: list[tuple[str, Any, Kind]] = []
    _visit(root, "", set(), found)
    return found


def _flattened(wrapper: Any) -> Iterator[tuple[int, str, tuple[torch.Tensor, Shape, object]]]:
    """The parameters of one unit of FSDP 1, by the id of their module and their key."""
    flat = getattr(vars(wrapper).get("_handle"), "flat_param", None)
    if flat is None:
        return
    own = {(id(info.module), info.param_name): (flat._params[at] if flat._params else flat, shape)
           for at, (info, shape) in enumerate(zip(flat._param_infos, flat._shapes))}
    firsts = {place: place for place in own} | {
        (id(info.module), info.param_name): (id(info.prim_module), info.prim_param_name)
        for info in flat._shared_param_infos}
    for place, first in firsts.items():
        yield *place, (own[first][0], tuple(own[first][1]), first)


def tensors_of(modules: list[tuple[str, Any, Kind]]) -> list[Held]:
    found: list[Held] = []
    flats: dict[int, dict[str, tuple[torch.Tensor, Shape, object]]] = {}
    for prefix, module, kind in modules:
        for owner, key, row in _flattened(module) if kind.is_flat else ():
            flats.setdefault(owner, {})[key] = row
        flat = flats.get(id(module), {})
        for key, (tensor, shape, first) in flat.items():
            found.append(Held(prefix, key, tensor, shape, True, True, first))
        for key, tensor in module._parameters.items():      # with ZeRO 3, [key] would gather it
            if not (tensor is None or key in flat or key == "_flat_param"
                    or torch.nn.parameter.is_lazy(tensor)):
                whole = tensor.__dict__.get("ds_shape")
                found.append(Held(prefix, key, tensor, tuple(whole or tensor.shape), True, True,
                                  whole and id(tensor)))
        for key, tensor in module._buffers.items():
            # A dynamic RoPE follows the length of the last batch.
            if not (tensor is None or torch.nn.parameter.is_lazy(tensor)
                    or f"original_{key}" in module._buffers):
                found.append(Held(prefix, key, tensor, tuple(tensor.shape), False, key not in
                                  vars(module).get("_non_persistent_buffers_set", ())))
    return found


def _pretrained(module: Any, kind: Kind) -> Pretrained:
    generation = vars(module).get("generation_config")
    return Pretrained(kind.pretrained, harmless(module.config.to_dict()),
                      harmless(generation.to_dict() if generation else {}))


def settings_of(modules: list[tuple[str, Any, Kind]]) -> Settings:
    layers: dict[str, dict[str, Any]] = {}
    pretrained: dict[str, Pretrained] = {}
    adapters: set[str] = set()
    active: set[str] = set()
    for prefix, module, kind in modules:
        own = module.__dict__
        if kind.pretrained and not prefix.startswith(tuple(pretrained)):
            pretrained[prefix] = _pretrained(module, kind)
        if kind.activation:
            layers[prefix] = {"activation": kind.activation}
        if _WATCHED.isdisjoint(own):
            continue
        keys = kind.numbers.intersection(own)
        if not _HEADS.isdisjoint(keys) and any(
                is_distributed(held.tensor) for held in tensors_of(modules_of(module))):
            keys -= _HEADS
        if keys:
            layers.setdefault(prefix, {}).update(harmless({key: own[key] for key in sorted(keys)}))
        if isinstance(configs := own.get("peft_config") or own.get("_peft_config"), dict):
            adapters.update(configs)
        if names := own.get("_active_adapter") or own.get("active_adapter"):
            active.update([names] if isinstance(names, str) else names)
    return Settings(layers, pretrained, sorted(adapters | active), sorted(active))


class SettingsText:
    """A model's settings as JSON, cheap enough for each step. It surveys again after a change."""

    def __init__(self) -> None:
        self._places: list[tuple[dict[str, Any], str]] = []
        self._seen = self._text = ""

    def _now(self) -> str:
        values = (own.get(key) for own, key in self._places)
        return repr([getattr(each, "__dict__", each) for each in values])

    def of(self, model: torch.nn.Module) -> str:
        """Empty if a library cannot tell them."""
        try:
            if self._now() != self._seen:
                modules = modules_of(model)
                self._places = [(own, key) for _, module, kind in modules for own in [vars(module)]
                                for key in (*harmless({key: own[key] for key in kind.numbers
                                                       if key in own}),
                                            *_CONFIGS * bool(kind.pretrained))]
                self._seen, self._text = self._now(), encode(settings_of(modules)).decode()
        except Exception:       # no training fails for its record
            self._places, self._seen, self._text = [], "[]", ""
        return self._text
