"""Reads a folder of `torch.distributed.checkpoint` that has a `.metadata`, or one per rank."""
from __future__ import annotations

import functools
import io
import math
import re
from collections.abc import Collection
from typing import Any, Callable

from . import pickles, safe, shards, tensors, torch_save, words
from .pickles import StandIn, Window
from .tensors import Tensor

METADATA, SHARDS = ".metadata", ".distcp"
FIRST_OF_RANKS = f"__0{METADATA}"       # with `use_collectives=False`
OF_RANK = re.compile(r"__(\d{1,9})(\.metadata|_\d+\.distcp)")
OBJECT_BYTES_MAX = 64 << 20     # of a value that is no tensor; a larger one is not opened


def _field(node: object, name: str, kind: Any = object) -> Any:
    state = node.state if isinstance(node, StandIn) else None
    if not isinstance(state, dict) or not isinstance(state.get(name), kind):
        raise ValueError(f"its {METADATA} lacks {name}")
    return state.get(name)


def _size(node: object) -> tuple[int, ...]:
    is_size = isinstance(node, StandIn) and isinstance(node.args, tuple) and node.args
    return tensors.numbers(node.args[0] if isinstance(node, StandIn) and is_size else node)


def _kind(node: StandIn) -> tuple[str, tuple[int, ...]]:
    properties = _field(node, "properties", StandIn).state
    if not isinstance(properties, tuple):       # before PyTorch 2.3
        properties = (_field(_field(node, "properties"), "dtype"),)
    return tensors.dtype_of(next(iter(properties), None)), _size(_field(node, "size"))


def _is_tensor(node: object) -> bool:
    return isinstance(node, StandIn) and node.maker.endswith(".TensorStorageMetadata")


def _decompressed(data: Window, most_bytes: int) -> Window:
    try:
        import zstandard
    except ImportError:
        raise ValueError("its shards are compressed. To read them, run `pip install zstandard`"
                         ) from None
    plain = io.BytesIO()
    try:
        reader = zstandard.ZstdDecompressor().stream_reader(data.read(), read_across_frames=True)
        while block := reader.read(1 << 20):
            if plain.write(block) and plain.tell() > most_bytes:
                raise ValueError("a compressed shard is larger than its shape allows")
    except zstandard.ZstdError as why:
        raise ValueError(f"a compressed shard is damaged ({why})") from None
    return Window(plain, 0, plain.tell())


class _Metadata:
    def __init__(self, file: Window) -> None:
        metadata = pickles.load(file)
        self.entries: dict[Any, Any] = _field(metadata, "state_dict_metadata", dict)
        paths = _field(metadata, "planner_data")
        self.paths: dict[Any, Any] = paths if isinstance(paths, dict) else {}
        if not all(isinstance(name, str) for name in self.entries):
            raise ValueError("an entry's name is not valid")
        # By an entry's name and the corner of its shard. Only tensors have corners.
        self.places = {
            (_field(index, "fqn", str),
             None if _field(index, "offset") is None else _size(_field(index, "offset"))): stored
            for index, stored in _field(metadata, "storage_data", dict).items()}


def is_metadata(name: str, head: bytes) -> bool:
    return name in (METADATA, FIRST_OF_RANKS) and b"torch.distributed.checkpoint" in head


def _metadata_files(first: str, names: Collection[str]) -> list[str]:
    if first == METADATA:
        return [first]
    ranks = {int(found[1]) for found in map(OF_RANK.fullmatch, names) if found}
    return [f"__{rank}{METADATA}" for rank in range(len(ranks))]


class Save:
    """A distributed checkpoint. `root` is the nested state, in the program's order.

    first: METADATA or FIRST_OF_RANKS. names: of the folder's files, which open_file gives.
    """

    def __init__(self, first: str, names: Collection[str],
                 open_file: Callable[[str], Window]) -> None:
        self._open = open_file
        self._safetensors: dict[tuple[str, int], safe.File] = {}
        ranks = [_Metadata(open_file(name)) for name in _metadata_files(first, names)]
        paths = {name: path for rank in ranks for name, path in rank.paths.items()}
        owners: dict[str, list[_Metadata]] = {name: [] for name in paths}
        for rank in ranks:
            for name in rank.entries:
                owners.setdefault(name, []).append(rank)
        self.root: dict[Any, Any] = {}
        for name, savers in owners.items():
            if savers:
                path = paths.get(name)
                self._put(path if isinstance(path, tuple) and path else (name,),
                          self._whole(name, savers) if _is_tensor(savers[0].entries[name])
                          else self._object(name, savers[0]))

    def _put(self, path: tuple[object, ...], value: object) -> None:
        parent: Any = self.root
        if len(path) > 64 or not all(isinstance(key, (str, int)) for key in path):
            raise ValueError("an entry's path is not valid")
        for key in path[:-1]:
            parent = parent.setdefault(key, {}) if isinstance(parent, dict) else None
        if not isinstance(parent, dict) or path[-1] in parent:
            raise ValueError("two entries have the same path")
        parent[path[-1]] = value

    def _data(self, stored: object, most_bytes: int) -> Window:
        data = self._open(_field(stored, "relative_path", str)).part(
            *tensors.numbers([_field(stored, "offset"), _field(stored, "length")]))
        extensions = _field(stored, "transform_descriptors")
        if extensions and extensions != ["stream.zstd/1"]:
            raise ValueError("its shards are changed by an extension that is unknown here")
        return _decompressed(data, most_bytes) if extensions else data

    def _object(self, name: str, rank: _Metadata) -> object:
        """Reads a small object, such as a normalizer's number. An optimizer's many stay unread."""
        stored = rank.places.get((name, None))
        if (stored is None or words.STATE_ENTRY.search(name) or ".param_groups." in name
                or (words.is_of_training(name) and not words.may_be_statistic(name, True))
                or _field(stored, "length", int) > OBJECT_BYTES_MAX):
            return None
        data = self._data(stored, 16 * OBJECT_BYTES_MAX)
        is_save = torch_save.is_save("", data.read(torch_save.HEAD_BYTES))
        data.seek(0)
        return torch_save.Save(data).root if is_save else None      # a planner may write anything

    def _whole(self, name: str, savers: list[_Metadata]) -> Tensor:
        (dtype, shape), *others = dict.fromkeys(_kind(rank.entries[name]) for rank in savers)
        if others:
            return tensors.unreadable("has another shape or type at each rank")
        if dtype not in tensors.WIDTHS:
            return tensors.unreadable(f"has the type {dtype}")
        parts = []
        for rank in savers:
            for chunk in _field(rank.entries[name], "chunks", list):
                corner, sizes = _size(_field(chunk, "offsets")), _size(_field(chunk, "sizes"))
                parts.append(shards.Shard(corner, sizes, functools.partial(
                    self._shard, name, corner, rank.places.get((name, corner)),
                    math.prod(sizes) * tensors.WIDTHS[dtype])))
        return shards.joined(name, dtype, shape, parts)

    def _shard(self, name: str, corner: tuple[int, ...], stored: object, size_bytes: int) -> Tensor:
        if stored is None:
            raise ValueError(f"a shard of '{name}' is missing")
        if not _field(stored, "transform_descriptors") and (file := self._as_safetensors(stored)):
            if file.corner(name) != corner:
                raise ValueError(f"a shard of '{name}' is missing")
            return file.tensors[name]
        save = torch_save.Save(self._data(stored, 2 * size_bytes + tensors.BLOCK_BYTES))
        return torch_save.tensor(save.root) or tensors.unreadable("is no tensor")

    def _as_safetensors(self, stored: object) -> safe.File | None:
        """Opens a file of `SerializationFormat.SAFETENSORS`, or returns None.

        The tensors of such a file all have the header's offset.
        """
        place = _field(stored, "relative_path", str), _field(stored, "offset", int)
        if place not in self._safetensors:
            file = self._open(place[0])
            rest = file.part(place[1], file.size_bytes - place[1])
            if rest.read(10)[4:] != b'\0\0\0\0{"':
                return None
            rest.seek(0)
            self._safetensors[place] = safe.File(rest)
        return self._safetensors[place]
