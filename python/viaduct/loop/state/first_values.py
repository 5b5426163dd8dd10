"""The values that a script gives its state before the loop. Each seal has a record of them.

Only with that record can a resume tell a changed script from a value that the loop has changed.
"""
from __future__ import annotations

import contextlib
import copy
import enum
import functools
import json
import re
import sys
import zlib
from collections.abc import Callable, Mapping, MutableMapping
from pathlib import Path
from typing import Any, NamedTuple, TypedDict

import torch

from ...common.tensors import hashes
from ...common.tensors.inventory import SCALARS, Inventory, accessors_of, fields_of, is_stateful
from ...common.tensors.local_shards import box_of, is_distributed, local
from ...consistency import facts
from . import optimizer_state
from .frozen import Frozen
from .schedule_replay import with_parts
from .schedule_sizes import sizes_in

DEPTH_MAX, ITEMS_MAX, ELEMENTS_MAX, SHOWN_ITEMS = 8, 256, 1 << 16, 8
HASHED = "#"        # begins the text of a value that must not be shown, or is too long
SEED = "seed of the default generators"
LIBRARIES = ("torch.optim.", "torch.amp.", "torch.cuda.amp.", "timm.scheduler.")
STEPS = "steps of the optimizers"       # a script may load them from a checkpoint of its own
FUNCTIONS = "functions of "     # before the path of a scheduler; no state_dict() has their numbers
COUNTERS = ("last_epoch", "_step_count", "_last_lr", "verbose", "T_cur", "best", "num_bad_epochs",
            "cooldown_counter", "_growth_tracker")      # of schedulers and scalers
NUMBER = re.compile(r"(?<![\w.])(?:\d[\d_]*\.?\d*|\.\d+)(?:[eE][-+]?\d+)?")
Put = Callable[[Any], object]


class Sort(enum.Enum):
    FLAG = enum.auto()      # requires_grad, or a module's mode
    OPTION = enum.auto()    # of a group of parameters
    SETTING = enum.auto()   # of a scheduler or a scaler
    TABLE = enum.auto()     # a buffer that is in no state_dict()
    OTHER = enum.auto()     # may be a time, a random number, or a result


class Record(TypedDict):
    """A stored format. The paths are those of tree.py."""

    edition: int                    # of the script's files and arguments
    seed: int                       # PyTorch's, when the model was made
    values: dict[str, str]          # without flags that are True
    kinds: dict[str, str]           # the class of each object; "" for a container
    groups: dict[str, list[str]]    # the parameters of each group


class Leaf(NamedTuple):
    value: Any
    sort: Sort
    put: Put | None     # None: a resume cannot change it

    @property
    def text(self) -> str:
        value = self.value
        if isinstance(value, torch.Tensor):
            if value.numel() > SHOWN_ITEMS or is_distributed(value) or self.put is None:
                return f"{HASHED}{hashes.box_hash(local(value), box_of(value).first):x}"
            return repr(value.tolist())
        if hasattr(value, "tolist"):
            value = value.tolist()
        text = repr(list(value) if type(value) is tuple else value)
        is_shown = len(text) < 24 * SHOWN_ITEMS and not re.search("['\"]", text)
        return text if is_shown else f"{HASHED}{_short_hash(text):x}"


def _short_hash(text: str) -> int:
    """Too short to confirm a guess of a secret."""
    return zlib.crc32(text.encode(errors="replace")) & 0xffff


def numbers_in(text: str) -> list[float]:
    return [float(word.replace("_", "")) for word in NUMBER.findall(text)]


def script_text() -> str:
    """Its arguments and files."""
    texts = sys.argv[1:]
    for path in list(facts.script_paths().values())[:facts.FILES_MAX]:
        with contextlib.suppress(OSError):
            texts.append(Path(path).read_text(errors="replace"))
    return "\n".join(texts)


def _put_tensor(tensor: torch.Tensor, value: Any) -> None:
    if (tensor.shape, tensor.dtype) == (value.shape, value.dtype):
        tensor.detach().copy_(value)
    else:
        tensor.data = value.clone()


def _put_item(container: Any, key: Any, put: Put | None, value: object) -> None:
    if isinstance(container, tuple) and put:
        put((*container[:key], value, *container[key + 1:]))
        return
    if fields_of(container) is None:
        container[key] = value
    else:
        object.__setattr__(container, key, value)
    if put:
        put(container)


def _put_flag(parameter: torch.Tensor, trains: bool) -> None:
    parameter.requires_grad_(trains)
    if not trains:
        parameter.grad = None       # with zeros, momentum and weight decay would still move it


class Survey:
    """The values of this moment, each with the way to set it."""

    def __init__(self, inventory: Inventory, named: MutableMapping[str, object]) -> None:
        self.leaves: dict[str, Leaf] = {}
        self.kinds: dict[str, str] = {}
        self.groups: dict[str, list[str]] = {}
        self.objects: dict[str, Any] = {}       # each under its first path
        self._inventory, self._seen = inventory, dict[int, object]()
        for name, p in inventory.parameters.items():
            self.leaves[f"{name}.requires_grad"] = Leaf(p.requires_grad, Sort.FLAG,
                                                        functools.partial(_put_flag, p))
        for prefix, module in inventory.modules.items():
            self.leaves[f"{prefix}training"] = Leaf(module.training, Sort.FLAG,
                                                    functools.partial(setattr, module, "training"))
            if type(module).get_extra_state is not torch.nn.Module.get_extra_state:
                self._walk(module.get_extra_state(), f"{prefix}get_extra_state",
                           module.set_extra_state, Sort.OTHER, copied=True)
        self.leaves.update(tensors_of(inventory))
        for key, value in named.items():
            self._walk(value, f"state/{key}", functools.partial(named.__setitem__, key), Sort.OTHER)

    def settings(self) -> dict[str, str]:
        return {path: leaf.text for path, leaf in self.leaves.items()
                if leaf.sort in (Sort.FLAG, Sort.OPTION)}

    def functions(self) -> dict[str, str]:
        found = {path: [size for part in with_parts(each)
                        for function in getattr(part, "lr_lambdas", ())
                        for size in sizes_in(function)]
                 for path, each in self.objects.items()
                 if isinstance(each, torch.optim.lr_scheduler.LRScheduler)}
        return {FUNCTIONS + path: f"{HASHED}{_short_hash(repr(sizes)):x}"
                for path, sizes in found.items() if sizes}

    def steps(self) -> int:
        """Those that an optimizer has behind it; 1 for one that has state and no count."""
        slots = [next(iter(each.state.values()), None) for each in self.objects.values()
                 if isinstance(each, torch.optim.Optimizer)
                 and isinstance(getattr(each, "state", None), dict)]
        counts = [slot.get("step", 1) for slot in slots if isinstance(slot, dict) and slot]
        return max((int(count) for count in counts if type(count) is int or (
            type(count) is torch.Tensor and count.numel() == 1)), default=0)

    def _walk(self, value: Any, path: str, put: Put | None, sort: Sort,
              copied: bool = False) -> None:
        kind = type(value)
        if kind in SCALARS or isinstance(value, (enum.Enum, Path, torch.dtype)):
            self.leaves[path] = Leaf(value, sort, put)
        elif id(value) in self._inventory.names or isinstance(value, torch.nn.Module):
            self.kinds[path] = "weights"        # a wrapper such as DDP is no change
        elif isinstance(value, torch.Tensor):
            if value.numel() <= ELEMENTS_MAX and _is_whole(value):
                in_place = functools.partial(_put_tensor, value)
                self.leaves[path] = Leaf(value, sort, put if copied else in_place)
        elif kind.__module__ == "numpy" and getattr(value, "size", 0) <= ELEMENTS_MAX:
            self.leaves[path] = Leaf(value, sort, None if getattr(value, "ndim", 1) else put)
        elif isinstance(value, torch.optim.Optimizer):
            self.kinds[path] = optimizer_state.class_of(value)
            if not copied and self._is_unseen(value, path):
                self._optimizer(value, path)
        elif accessors_of(value):
            self.kinds[path] = kind.__qualname__
            if self._is_unseen(value, path):
                self._object(value, path)
        elif path.count("/") < DEPTH_MAX:
            self._container(value, path, put, sort, copied)

    def _is_unseen(self, value: object, path: str) -> bool:
        if id(value) in self._seen:
            return False
        self.objects[path] = self._seen[id(value)] = value
        return True

    def _container(self, value: Any, path: str, put: Put | None, sort: Sort, copied: bool) -> None:
        is_sequence = isinstance(value, (list, tuple))
        items = dict(enumerate(value)) if is_sequence else (
            value if isinstance(value, dict) else fields_of(value))
        if items is None or len(items) > ITEMS_MAX or self._seen.get(id(value)) is value:
            return
        self.kinds[path] = ""
        if is_sequence and type(value) not in (list, tuple):
            put = None
        elif type(value) is list and not copied:        # the script may hold it
            put = functools.partial(value.__setitem__, slice(None))
        if (is_sequence and SCALARS.issuperset(map(type, value))) or (
                sort is Sort.SETTING and path.endswith("milestones")):      # a Counter
            self.leaves[path] = Leaf(copy.copy(value), sort, put)
            return
        self._seen[id(value)] = value
        for key, item in items.items():
            if sort is not Sort.SETTING or key not in COUNTERS:
                inner = functools.partial(_put_item, value, key, put) if put else None
                self._walk(item, f"{path}/{key}", inner, sort, copied)

    def _optimizer(self, optimizer: torch.optim.Optimizer, path: str) -> None:
        for i, group in enumerate(optimizer.param_groups):
            place = f"{path}/param_groups/{i}"
            self.groups[place] = [self._inventory.names.get(id(p), "") for p in group["params"]]
            for key, value in group.items():
                if key not in (*optimizer_state.MEMBERS, *optimizer_state.KERNELS):
                    fits_state = key not in ("amsgrad", "centered")
                    put = functools.partial(group.__setitem__, key) if fits_state else None
                    self._walk(value, f"{place}/{key}", put, Sort.OPTION)

    def _object(self, value: Any, path: str) -> None:
        kind, (get, put) = self.kinds[path], accessors_of(value) or (dict, None)
        modules = [each.__module__ for each in type(value).__mro__]
        if isinstance(value, torch.Generator):
            self.leaves[f"{path}/seed"] = Leaf(value.initial_seed(), Sort.OTHER, None)
        elif not is_stateful(value):        # another generator
            self.leaves[f"{path}/seed"] = Leaf(repr(get()), Sort.OTHER, None)
        elif modules[0].startswith("viaduct."):     # an adapter saves only what has changed
            put = functools.partial(setattr, value, "first_values")
            self._walk(getattr(value, "first_values", {}), path, put, Sort.OTHER, copied=True)
        else:
            is_library = any(each.startswith(LIBRARIES) for each in modules)
            self._walk(get(), path, put, Sort.SETTING if is_library else Sort.OTHER, copied=True)
        self.kinds[path] = kind


def _is_whole(tensor: torch.Tensor) -> bool:
    return type(tensor) is torch.Tensor and tensor.layout == torch.strided


def _path_of(name: str, parameter: torch.Tensor) -> str:
    """Hashes of different shards must not be compared."""
    box = box_of(parameter)
    return f"{name} @{list(box.first)}+{list(box.count)}" if is_distributed(parameter) else name


def tensors_of(inventory: Inventory) -> dict[str, Leaf]:
    """Buffers and frozen parameters."""
    found = {_path_of(name, p): Leaf(p, Sort.OTHER, None)
             for name, p in inventory.parameters.items() if not p.requires_grad}
    for name, (module, key) in inventory.buffers.items():
        tensor = module._buffers[key]
        if tensor is not None and _is_whole(tensor):
            sort = Sort.TABLE if key in module._non_persistent_buffers_set else Sort.OTHER
            found[name] = Leaf(tensor, sort, functools.partial(_put_tensor, tensor))
    return found


class FirstValues:
    """`text` is the record for the next seals; empty outside a run."""

    def __init__(self, inventory: Inventory, frozen: Frozen) -> None:
        """Before the site takes another site's tensors, which a restarted site does not do."""
        self.record: Record | None = None
        self.text = ""
        self.at_loop = ""       # the settings with which a later loop has begun
        self._seed = torch.initial_seed()
        known = {_path_of(name, frozen.live[name]): f"{HASHED}{start.hash:x}"
                 for name, start in frozen.starts.items()}
        self._tensors = {path: known.get(path) or leaf.text
                         for path, leaf in tensors_of(inventory).items()}

    def take(self, survey: Survey, seed: int) -> None:
        """Where the script's loops begin."""
        if self.record:
            self.at_loop = json.dumps(survey.settings())
            return
        values = {path: self._tensors.get(path) or leaf.text for path, leaf in survey.leaves.items()
                  if not (leaf.sort is Sort.FLAG and leaf.value)} | survey.functions()
        self.record = {"edition": _short_hash(repr((sys.argv[1:], facts.script_files()))),
                       "seed": self._seed,
                       "values": {**values, SEED: str(seed), STEPS: str(survey.steps())},
                       "kinds": survey.kinds, "groups": survey.groups}
        self.keep({})

    def keep(self, earlier: Mapping[str, str]) -> None:
        """These first values of an earlier start still count."""
        assert self.record
        self.text = json.dumps({**self.record, "values": {**self.record["values"], **earlier}},
                               separators=(",", ":"))
