"""Reads a file of `torch.save`: a ZIP archive, or the row of pickles from before PyTorch 1.6."""
from __future__ import annotations

import struct
import zipfile
from typing import Any, cast

from . import pickles, tensors
from .pickles import STORED, StandIn, Window
from .tensors import Tensor

HEAD_BYTES = 1024
_ZIP, _MEMBER = b"PK\x03\x04", struct.Struct("<4s22xHH")
_OLD_MAGIC = b"\x8a\x0a" + 0x1950a86a20f9469cfc6c.to_bytes(10, "little")
_STORAGES = {"Double": "float64", "Float": "float32", "Half": "float16", "BFloat16": "bfloat16",
             "Long": "int64", "Int": "int32", "Short": "int16", "Char": "int8", "Byte": "uint8",
             "Bool": "bool", "ComplexFloat": "complex64", "Untyped": "uint8"}
_PLAIN = {f"torch._utils._rebuild_tensor{version}" for version in ("", "_v2", "_v3")}
_PARAMETERS = {"torch._utils._rebuild_parameter", "torch._utils._rebuild_parameter_with_state"}


def is_save(name: str, head: bytes) -> bool:
    """head: the first HEAD_BYTES of the file. Only for an empty file does the name decide."""
    if not head:
        return name.endswith((".pt", ".pth", ".ckpt"))
    if head.startswith(_ZIP) and len(head) >= _MEMBER.size:
        return head[_MEMBER.size:][:_MEMBER.unpack_from(head)[1]].endswith(b"/data.pkl")
    return head.startswith(b"\x80") and _OLD_MAGIC in head[:32]


def _reference(node: object) -> tuple[str, str]:
    """The key and the type of a storage."""
    if not (isinstance(node, StandIn) and node.maker == STORED and isinstance(node.args, tuple)
            and len(node.args) >= 5 and isinstance(node.args[2], str)
            and all(each is None for each in node.args[5:6])):
        raise ValueError("a tensor has no storage")
    kind = tensors.dtype_of(node.args[1]).rpartition(".")[2].removesuffix("Storage")
    return node.args[2], _STORAGES.get(kind, kind)


def _members(window: Window) -> dict[str, Window]:
    try:
        listed = zipfile.ZipFile(cast(Any, window)).infolist()
    except (zipfile.BadZipFile, NotImplementedError, struct.error):
        raise ValueError("it is cut off, or no archive") from None
    members = {}
    for each in listed:
        head = window.part(each.header_offset, _MEMBER.size).read()
        magic, name_bytes, extra_bytes = _MEMBER.unpack(head)
        if magic != _ZIP or each.compress_type != zipfile.ZIP_STORED:
            raise ValueError("its archive is not as torch.save writes one")
        members[each.filename.partition("/")[2]] = window.part(
            each.header_offset + _MEMBER.size + name_bytes + extra_bytes, each.file_size)
    return members


class Save:
    """`root` is the saved object. The window's file must stay open while tensors are read."""

    def __init__(self, window: Window) -> None:
        self._storages: dict[str, Window] = {}
        if not window.size_bytes:
            raise ValueError("it is empty")
        is_archive = window.read(len(_ZIP)) == _ZIP
        window.seek(0)
        self.root = self._archive(window) if is_archive else self._old(window)

    def _archive(self, window: Window) -> Any:
        members = _members(window)
        if "data.pkl" not in members:
            raise ValueError("its archive has no data.pkl")
        if "byteorder" in members and members["byteorder"].read(8) != b"little":
            raise ValueError("it is from a big-endian machine")
        self._storages = {name.removeprefix("data/"): each for name, each in members.items()}
        return pickles.load(members["data.pkl"])

    def _old(self, window: Window) -> Any:
        """Only the pickle tells the width of a storage's elements, and so where the next begins."""
        references: list[StandIn] = []
        _, _, machine, root, keys = (pickles.load(window, references) for _ in range(5))
        if not (isinstance(machine, dict) and machine.get("little_endian") is True
                and isinstance(keys, list) and all(isinstance(key, str) for key in keys)):
            raise ValueError("it is not from torch.save on a little-endian machine")
        types = dict(_reference(each) for each in references
                     if isinstance(each.args, tuple) and each.args[:1] == ("storage",))
        for key in keys:
            if types.get(key) not in tensors.WIDTHS:
                raise ValueError("a storage has an unknown type")
            count = int.from_bytes(window.read(8), "little")
            self._storages[key] = window.part(window.tell(), count * tensors.WIDTHS[types[key]])
            window.seek(self._storages[key].size_bytes, 1)
        return root

    def _plain(self, args: object, has_dtype: bool) -> Tensor:
        if not isinstance(args, tuple) or len(args) < (7 if has_dtype else 4):
            raise ValueError("a tensor lacks its shape")
        key, dtype = _reference(args[0])
        if key not in self._storages:
            raise ValueError("a tensor's data is missing")
        if any(args[6 + has_dtype:]):
            return tensors.unreadable("is a conjugated or negated view")
        return tensors.view(self._storages[key], tensors.dtype_of(args[6]) if has_dtype else dtype,
                            tensors.numbers(args[1:2])[0], *map(tensors.numbers, args[2:4]))

    def tensor(self, node: object) -> Tensor | None:
        """None if this part of `root` is no tensor."""
        if isinstance(node, StandIn) and node.maker in _PARAMETERS and isinstance(node.args, tuple):
            node = next(iter(node.args), None)
        if not isinstance(node, StandIn):
            return None
        maker, args = node.maker, node.args
        if maker == "torch._tensor._rebuild_from_type_v2" and isinstance(args, tuple) and args[2:]:
            maker, args = f"torch.{tensors.dtype_of(args[0])}", args[2]     # it has attributes
        if maker in _PLAIN:
            return self._plain(args, has_dtype=maker.endswith("_v3"))
        if maker.startswith("torch.") and ("._rebuild_" in maker or "ShardedTensor" in maker):
            return tensors.unreadable("is sharded, sparse, quantized, or otherwise no plain tensor")
        return None
