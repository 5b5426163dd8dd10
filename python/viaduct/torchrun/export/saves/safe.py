"""Reads safetensors: one file, the files of an index, and the shards that ranks have written."""
from __future__ import annotations

import json
import re
from collections.abc import Iterable
from typing import Any, Callable

from .... import safetensors_header
from . import groups, shards, tensors, words
from .pickles import Window
from .tensors import Tensor

# Of `HuggingFaceStorageWriter(save_distributed=True)`. The numbers: rank + 1, file, files.
OF_RANK = re.compile(r"shard-(\d{1,9})-model-(\d{1,9})-of-(\d{1,9})\.safetensors")
_DTYPES = {code: name for name, code in safetensors_header.ALL_TYPES.items()}
OpenFile = Callable[[str], Window]


def decoded(text: str | bytes) -> Any:
    if len(text) > safetensors_header.MAX_HEADER_BYTES:
        raise ValueError(f"its JSON has more than {safetensors_header.MAX_HEADER_BYTES} bytes")
    try:
        return json.loads(text)
    except RecursionError:
        raise ValueError("its JSON is nested too deeply") from None


class File:
    def __init__(self, window: Window) -> None:
        header = safetensors_header.decode(window.read)
        end = max((each.offset + each.size_bytes for each in header.tensors.values()),
                  default=header.size_bytes)
        if end != window.size_bytes:
            raise ValueError("it is incomplete, or does not end with its last tensor")
        self.tensors = {name: self._tensor(window, each) for name, each in header.tensors.items()}
        text = header.metadata.get("DCP_SHARDING_INFO")
        self._places = decoded(text) if isinstance(text, str) else None

    @staticmethod
    def _tensor(window: Window, entry: safetensors_header.Entry) -> Tensor:
        if entry.dtype not in _DTYPES:
            return tensors.unreadable(f"has the type {entry.dtype}")
        data = window.part(entry.offset, entry.size_bytes)
        found = Tensor(_DTYPES[entry.dtype], entry.shape, lambda: tensors.blocks(data))
        if found.size_bytes != entry.size_bytes:
            raise ValueError("a tensor's size does not fit its shape")
        return found

    @property
    def is_of_pytorch(self) -> bool:
        return self._places is not None

    def corner(self, name: str) -> tuple[int, ...]:
        """Returns where this shard lies in its tensor."""
        place = self._places.get(name) if isinstance(self._places, dict) else None
        if name not in self.tensors or not isinstance(place, dict):
            raise ValueError(f"a shard of '{name}' is missing")
        return tensors.numbers(place.get("saved_offsets"))


def of_index(index: Window, open_file: OpenFile) -> dict[str, Tensor]:
    table = decoded(index.read(safetensors_header.MAX_HEADER_BYTES + 1))
    places = table.get("weight_map") if isinstance(table, dict) else None
    if not isinstance(places, dict) or not all(
            isinstance(each, str) and "/" not in each for each in places.values()):
        raise ValueError("it is no index of the files beside it")
    files = {name: File(open_file(name)) for name in dict.fromkeys(places.values())}
    for name, place in places.items():
        if name not in files[place].tensors:
            raise ValueError(f"{place} lacks the tensor '{name}'")
    found = {name: files[place].tensors[name] for name, place in places.items()}
    said = table.get("metadata")
    total_bytes = said.get("total_size") if isinstance(said, dict) else None
    # Without `save_distributed`, all ranks give their files the same names.
    if any(each.is_of_pytorch for each in files.values()) and isinstance(total_bytes, int) and (
            total_bytes > sum(each.size_bytes for each in found.values())):
        raise ValueError("a shard is missing, because the ranks have overwritten each other's "
                         "files. Give HuggingFaceStorageWriter save_distributed=True")
    return found


def _whole(name: str, parts: list[tuple[tuple[int, ...], Tensor]]) -> Tensor:
    """Joins a tensor's shards. No file has the shape of the whole, so the shards give it."""
    if odd := next((each for _, each in parts if each.problem), None):
        return odd
    parts = [(corner, each) for corner, each in parts if each.size_bytes] or parts[:1]
    ends = [[at + size for at, size in zip(corner, each.shape)] for corner, each in parts]
    return shards.joined(name, parts[0][1].dtype, tuple(map(max, zip(*ends))), [
        shards.Shard(corner, each.shape, lambda each=each: each)    # type: ignore[misc]
        for corner, each in parts])


def of_ranks(names: Iterable[str], open_file: OpenFile) -> dict[str, Tensor]:
    """Joins the tensors of the ranks' files. names: of all files in the folder."""
    parts: dict[str, list[tuple[tuple[int, ...], Tensor]]] = {}
    for file in (File(open_file(name)) for name in sorted(filter(OF_RANK.fullmatch, names))):
        for name, each in file.tensors.items():
            parts.setdefault(name, []).append((file.corner(name), each))
    return {name: _whole(name, each) for name, each in parts.items()}


def groups_in(flat: dict[str, Tensor]) -> list[groups.Group]:
    """Groups the keys that PyTorch's writer has joined. An optimizer shows the model's depth."""
    depth = min((at + 1 for name in flat for at, key in enumerate(name.split(".")[:-2])
                 if words.STATE_KEY.fullmatch(key) and name.split(".")[at + 1] == "state"),
                default=0)
    found: dict[str, dict[str, Tensor]] = {}
    for name, each in flat.items():
        *entry, key = name.split(".", depth)
        found.setdefault(".".join(entry), {})[key] = each
    return [groups.Group(entry, each, bool(words.STATE_ENTRY.search(entry)))
            for entry, each in found.items()]
