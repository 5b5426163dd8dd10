"""Reads a file of `torch.save`: a ZIP archive, or the row of pickles from before PyTorch 1.6."""
from __future__ import annotations

import re
import struct
import zipfile
from typing import Any, cast

from . import pickles, tensors
from .pickles import STORED, StandIn, Window
from .tensors import Storage, Tensor

HEAD_BYTES = 1024
_ZIP, _MEMBER = b"PK\x03\x04", struct.Struct("<4s22xHH")
_OLD_MAGIC = b"\x8a\x0a" + 0x1950a86a20f9469cfc6c.to_bytes(10, "little")
_STORAGES = {"Double": "float64", "Float": "float32", "Half": "float16", "BFloat16": "bfloat16",
             "Long": "int64", "Int": "int32", "Short": "int16", "Char": "int8", "Byte": "uint8",
             "Bool": "bool", "ComplexFloat": "complex64", "Untyped": "uint8"}
_PLAIN = {f"torch._utils._rebuild_tensor{version}" for version in ("", "_v2", "_v3")}
_PARAMETERS = {"torch._utils._rebuild_parameter", "torch._utils._rebuild_parameter_with_state"}
# For a training in float8 and the like, these classes wrap the exact weight, and round it only to
# compute. Any other wrapper may give its inner tensor another meaning, as that of one shard.
_OF_TRAINING = re.compile(r"torchao\..*\.(WeightWith\w+Float8Cast|\w*TrainingWeightWrapper)Tensor"
                          r"|torchtitan\..*\._\w*Sharded\w*Tensor\w*")
NOT_PLAIN = "is sharded, sparse, quantized, or otherwise no plain tensor"


def is_save(name: str, head: bytes) -> bool:
    """Returns whether torch.save has written the file.

    head: the first HEAD_BYTES of the file. Only for an empty file does the name decide.
    """
    if not head:
        return name.endswith((".pt", ".pth", ".ckpt"))
    if head.startswith(_ZIP) and len(head) >= _MEMBER.size:
        return head[_MEMBER.size:][:_MEMBER.unpack_from(head)[1]].endswith(b"/data.pkl")
    return head.startswith(b"\x80") and _OLD_MAGIC in head[:32]


def _reference(node: object) -> tuple[str, str]:
    """Returns the key and the type of a storage."""
    if not (isinstance(node, StandIn) and node.maker == STORED and isinstance(node.args, tuple)
            and len(node.args) >= 5 and isinstance(node.args[2], str)
            and all(each is None for each in node.args[5:6])):
        raise ValueError("a tensor has no storage")
    kind = tensors.dtype_of(node.args[1]).rpartition(".")[2].removesuffix("Storage")
    return node.args[2], _STORAGES.get(kind, kind)


def _members(window: Window) -> dict[str, Storage]:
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
        name = each.filename.partition("/")[2]
        at = each.header_offset + _MEMBER.size + name_bytes + extra_bytes
        members[name] = Storage(window.part(at, each.file_size), each.CRC, name)
    if sum(each.data.size_bytes for each in members.values()) > window.size_bytes:
        raise ValueError("the members of its archive overlap")
    return members


class Save:
    """A file of torch.save, whose object is `root`. Keep the file open while tensors are read."""

    def __init__(self, window: Window) -> None:
        self._storages: dict[str, Storage] = {}
        if not window.size_bytes:
            raise ValueError("it is empty")
        is_archive = window.read(len(_ZIP)) == _ZIP
        window.seek(0)
        references: list[StandIn] = []
        self.root = (self._archive if is_archive else self._old)(window, references)
        for each in references:
            key = each.args[2] if isinstance(each.args, tuple) and each.args[2:] else None
            each.state = self._storages.get(key) if isinstance(key, str) else None

    def _archive(self, window: Window, references: list[StandIn]) -> Any:
        members = _members(window)
        if "data.pkl" not in members:
            raise ValueError("its archive has no data.pkl")
        if "byteorder" in members and members["byteorder"].data.read(8) != b"little":
            raise ValueError("it is from a big-endian machine")
        self._storages = {name.removeprefix("data/"): each for name, each in members.items()}
        members["data.pkl"].verify()
        return pickles.load(members["data.pkl"].data, references)

    def _old(self, window: Window, references: list[StandIn]) -> Any:
        """Reads the old format. Only the pickle tells a storage's width, and so where it ends."""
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
            data = window.part(window.tell(), count * tensors.WIDTHS[types[key]])
            self._storages[key] = Storage(data)
            window.seek(data.size_bytes, 1)
        return root

    def verify(self) -> None:
        """Checks the CRCs of all that has not been read yet."""
        for each in self._storages.values():
            each.verify()


def _plain(args: object, has_dtype: bool) -> Tensor:
    if not isinstance(args, tuple) or len(args) < (7 if has_dtype else 4):
        raise ValueError("a tensor lacks its shape")
    _, dtype = _reference(args[0])
    if not isinstance(args[0].state, Storage):
        raise ValueError("a tensor's data is missing")
    if any(args[6 + has_dtype:]):
        return tensors.unreadable("is a conjugated or negated view")
    return tensors.view(args[0].state, tensors.dtype_of(args[6]) if has_dtype else dtype,
                        tensors.numbers(args[1:2])[0], *map(tensors.numbers, args[2:4]))


def _wrapped(args: object, state: object) -> Tensor:
    """Unwraps a tensor. args: the wrapper's class, type and shape. state: its attributes."""
    if (isinstance(args, tuple) and args[2:] and isinstance(state, dict)
            and _OF_TRAINING.fullmatch(tensors.dtype_of(args[0]))):
        inner = tensor(state.get("_tensor", state.get("_data")), may_wrap=False)
        if inner and (inner.dtype, inner.shape) == (tensors.dtype_of(args[1]), args[2]):
            return inner
    return tensors.unreadable(NOT_PLAIN)


def tensor(node: object, may_wrap: bool = True) -> Tensor | None:
    """Returns the tensor at this part of a save's `root`, or None if it is no tensor."""
    if isinstance(node, StandIn) and node.maker in _PARAMETERS and isinstance(node.args, tuple):
        node = next(iter(node.args), None)
    if not isinstance(node, StandIn):
        return node if isinstance(node, Tensor) else None
    maker, args, state = node.maker, node.args, None
    if maker == "torch._tensor._rebuild_from_type_v2" and isinstance(args, tuple) and args[3:]:
        maker, args, state = f"torch.{tensors.dtype_of(args[0])}", args[2], args[3]
    if maker in _PLAIN:
        return _plain(args, has_dtype=maker.endswith("_v3"))
    if maker == "torch._utils._rebuild_wrapper_subclass" and may_wrap:
        return _wrapped(args, state)
    # A ScriptObject has the packed weights of a quantized layer.
    if maker.startswith("torch.") and any(
            word in maker for word in ("._rebuild_", "ShardedTensor", "ScriptObject")):
        return tensors.unreadable(NOT_PLAIN)
    return None
