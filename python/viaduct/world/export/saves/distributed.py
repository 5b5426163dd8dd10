"""Reads a folder of `torch.distributed.checkpoint`, whose shards are pieces of `torch.save`."""
from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Any, Callable

from . import pickles, tensors, torch_save
from .pickles import StandIn, Window
from .tensors import Tensor

METADATA, SHARDS = ".metadata", ".distcp"
Place = tuple[str, tuple[int, ...]]     # a tensor's name, and the corner of one of its shards


def _field(node: object, name: str, kind: type = object) -> Any:
    state = node.state if isinstance(node, StandIn) else None
    if not isinstance(state, dict) or not isinstance(state.get(name), kind):
        raise ValueError(f"its {METADATA} lacks {name}")
    return state.get(name)


def _size(node: object) -> tuple[int, ...]:
    is_size = isinstance(node, StandIn) and isinstance(node.args, tuple) and node.args
    return tensors.numbers(node.args[0] if isinstance(node, StandIn) and is_size else node)


class Save:
    """`root` is the nested state. open_file gives a file of the folder by its name."""

    def __init__(self, open_file: Callable[[str], Window]) -> None:
        self._open = open_file
        metadata = pickles.load(open_file(METADATA))
        self._places: dict[Place, object] = {
            (_field(index, "fqn", str), _size(_field(index, "offset"))): stored
            for index, stored in _field(metadata, "storage_data", dict).items()
            if _field(index, "offset") is not None}
        paths = _field(metadata, "planner_data")
        self.root: dict[Any, Any] = {}
        for name, node in _field(metadata, "state_dict_metadata", dict).items():
            path = paths.get(name) if isinstance(paths, dict) else None
            is_tensor = isinstance(node, StandIn) and node.maker.endswith(".TensorStorageMetadata")
            self._put(path if isinstance(path, tuple) and path else (name,),
                      self._whole(name, node) if is_tensor else None)

    def _put(self, path: tuple[object, ...], value: Tensor | None) -> None:
        parent: Any = self.root
        if len(path) > 64 or not all(isinstance(key, (str, int)) for key in path):
            raise ValueError("an entry's path is not valid")
        for key in path[:-1]:
            parent = parent.setdefault(key, {}) if isinstance(parent, dict) else None
        if not isinstance(parent, dict) or path[-1] in parent:
            raise ValueError("two entries have the same path")
        parent[path[-1]] = value

    def _whole(self, name: str, node: StandIn) -> Tensor:
        properties = _field(node, "properties", StandIn).state
        if not isinstance(properties, tuple):       # before PyTorch 2.3
            properties = (_field(_field(node, "properties"), "dtype"),)
        dtype, shape = tensors.dtype_of(next(iter(properties), None)), _size(_field(node, "size"))
        if dtype not in tensors.WIDTHS:
            return tensors.unreadable(f"has the type {dtype}")
        return Tensor(dtype, shape, functools.partial(self._joined, name, node, dtype, shape))

    def _shard(self, place: Place) -> Tensor:
        stored = self._places.get(place)
        if stored is None:
            raise ValueError(f"a shard of '{place[0]}' is missing")
        if _field(stored, "transform_descriptors"):
            raise ValueError("its shards are compressed, or changed by another extension")
        where = tensors.numbers([_field(stored, "offset"), _field(stored, "length")])
        save = torch_save.Save(self._open(_field(stored, "relative_path", str)).part(*where))
        shard = save.tensor(save.root)
        if shard is None or shard.problem:
            raise ValueError(f"a shard of '{place[0]}' is no plain tensor")
        return shard

    def _joined(self, name: str, node: StandIn, dtype: str,
                shape: tuple[int, ...]) -> Iterator[bytes]:
        import numpy
        whole, filled = numpy.empty(shape, f"u{tensors.WIDTHS[dtype]}"), numpy.zeros(shape, bool)
        for chunk in _field(node, "chunks", list):
            corner, sizes = _size(_field(chunk, "offsets")), _size(_field(chunk, "sizes"))
            if 0 in sizes:      # of a rank that has got no row
                continue
            if not len(corner) == len(sizes) == len(shape):
                raise ValueError(f"a shard of '{name}' does not fit")
            shard = self._shard((name, corner))
            box: Any = (*(slice(at, at + size) for at, size in zip(corner, sizes)), ...)
            if (shard.dtype, shard.shape, whole[box].shape) != (dtype, sizes, sizes) or (
                    filled[box].any()):
                raise ValueError(f"a shard of '{name}' does not fit")
            whole[box] = tensors.as_array(b"".join(shard.read()), dtype).reshape(sizes)
            filled[box] = True
        if not filled.all():
            raise ValueError(f"a shard of '{name}' is missing")
        yield whole.tobytes()

    def tensor(self, node: object) -> Tensor | None:
        return node if isinstance(node, Tensor) else None
