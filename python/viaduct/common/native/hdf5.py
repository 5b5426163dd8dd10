"""Reads and writes checkpoint folders through libviaduct.

A folder has the model in HDF5, and a manifest over all files. Elements of fp32, bf16 and fp16
tensors pass as fp32, those of other types as they are (`widened`). Any thread may call. No torch.
"""
from __future__ import annotations

import contextlib
import ctypes as c
import functools
import itertools
import json
import os
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Callable, NamedTuple, Union

from ... import library
from ...errors import ViaductError
from .encrypted import stored_names

Folder = Union[str, Path]
# in the order of enum tensor_type
DTYPES = ("fp32", "fp16", "bf16", "fp64", "int64", "int32", "int16", "int8", "uint8", "bool",
          "complex64", "fp8_e4m3", "fp8_e5m2")
MANIFEST = "manifest.json"
_MAX_NAME_BYTES, _MAX_DIMS, _MAX_TENSORS = 255, 8, 100_000
_MAX_PARTS = 64
STAGES = PARTS, FILES, PUBLISH = "parts", "files", "publish"
_CORRUPT = -8
_hdf5 = threading.RLock()       # not every build of HDF5 is thread-safe


class Entry(NamedTuple):
    """Describes a tensor of the model's state_dict.

    alias: the earlier name that has the same elements.
    """

    name: str
    shape: tuple[int, ...]
    dtype: str
    is_buffer: bool
    alias: str | None = None


class Member(NamedTuple):
    """Describes a part or a file that one of several writers has hashed."""

    name: str | int     # a part's index
    size_bytes: int
    sha256: str


class Share(NamedTuple):
    """Names a stage of one of several writers; see enum ckpt_stage. members: of all, to publish."""

    stage: str
    writer: int
    writers: int
    members: Sequence[Member] = ()


class _Member(c.Structure):
    _fields_ = [("name", c.c_char * 128), ("size_bytes", c.c_uint64), ("sha256", c.c_uint8 * 32)]


class _Share(c.Structure):
    _fields_ = [("stage", c.c_int), ("writer", c.c_uint32), ("writer_count", c.c_uint32),
                ("member", c.POINTER(_Member))]


_Read = c.CFUNCTYPE(c.c_int, c.c_void_p, c.c_uint32, c.c_uint64, c.c_uint64, c.c_void_p)


class _Config(c.Structure):
    _fields_ = [("run_dir", c.c_char_p), ("model_json", c.c_char_p), ("script_json", c.c_char_p),
                ("step", c.c_uint64), ("seed", c.c_uint64), ("sequence", c.c_uint64),
                ("generation", c.c_uint32), ("epoch", c.c_uint32), ("site_index", c.c_uint32),
                ("tensor", c.POINTER(library.Tensor)),
                ("file", c.POINTER(c.c_char_p)), ("tensor_count", c.c_uint32),
                ("file_count", c.c_uint32), ("read", _Read)]


@functools.cache
def _library() -> Any:
    loaded = library.load()
    if not hasattr(loaded, "viaduct_ckpt_checksum"):
        raise ImportError("viaduct: libviaduct is older than this Python package. Install both "
                          "from one version.")
    fallible: dict[str, list[Any]] = {
        "write": [c.c_char_p, c.POINTER(_Config)], "adopt": [c.c_char_p, c.c_char_p, c.c_uint64],
        "write_share": [c.c_char_p, c.POINTER(_Config), c.POINTER(_Share)],
        "prune": [c.c_char_p, c.c_uint32],
        "open": [c.c_char_p, c.POINTER(c.c_void_p)], "verify": [c.c_void_p, c.c_bool],
        "open_any": [c.c_char_p, c.POINTER(c.c_void_p)],
        "read": [c.c_void_p, c.c_uint32, c.c_uint64, c.c_uint64, c.c_void_p],
        "read_column": [c.c_void_p, c.c_uint32, c.c_uint32, c.c_uint64, c.c_uint64, c.c_void_p]}
    for name, arguments in fallible.items():
        getattr(loaded, f"viaduct_ckpt_{name}").argtypes = [*arguments, c.POINTER(library.Error)]
    loaded.viaduct_ckpt_manifest.argtypes = loaded.viaduct_ckpt_close.argtypes = [c.c_void_p]
    loaded.viaduct_ckpt_manifest.restype, loaded.viaduct_ckpt_close.restype = c.c_char_p, None
    loaded.viaduct_ckpt_checksum.argtypes = [c.c_void_p, c.c_uint64, c.c_uint64]
    loaded.viaduct_ckpt_checksum.restype = c.c_uint64
    return loaded


def _call(name: str, *arguments: object) -> None:
    error = library.Error()
    code = getattr(_library(), f"viaduct_ckpt_{name}")(*arguments, c.byref(error))
    if code < 0:
        raise ViaductError(error.text.decode(errors="replace"), code)


@contextlib.contextmanager
def _opened(folder: Folder) -> Iterator[c.c_void_p]:
    handle = c.c_void_p()
    _call("open", os.fsencode(folder), c.byref(handle))
    try:
        yield handle
    finally:
        _library().viaduct_ckpt_close(handle)


def _manifest(folder: Folder) -> Any:
    with _opened(folder) as handle:
        return json.loads(_library().viaduct_ckpt_manifest(handle))


def widened(dtype: str) -> bool:
    """Returns whether elements of this type pass as fp32, which holds them exactly."""
    return dtype in DTYPES[:3]


def checksum(address: int, size_bytes: int, seed: int) -> int:
    """Hashes the bytes at an address with XXH3, which is about as fast as memory."""
    return int(_library().viaduct_ckpt_checksum(address, size_bytes, seed))


# ---- writing ----
def check(entries: Sequence[Entry]) -> None:
    """Raises ValueError if a checkpoint cannot hold these."""
    seen: dict[str, Entry] = {}
    for e in entries:
        max_dims = _MAX_DIMS if widened(e.dtype) else _MAX_DIMS - 1
        if e.dtype not in DTYPES:
            raise ValueError(f"'{e.name}' is {e.dtype}, and a checkpoint holds "
                             f"{', '.join(DTYPES)}. Keep it as one of these, and use "
                             "tensor.view(dtype).")
        if len(e.shape) > max_dims:
            raise ValueError(f"'{e.name}' has {len(e.shape)} dimensions, and a checkpoint holds "
                             f"{max_dims}. Keep it flat, and use tensor.view(shape).")
        if not 0 < len(e.name.encode()) <= _MAX_NAME_BYTES or "\0" in e.name or e.name in seen:
            raise ValueError(f"the tensor {e.name!r} needs a name of its own, of 1 to "
                             f"{_MAX_NAME_BYTES} bytes. Rename it or its module.")
        if e.alias is not None and (e.alias not in seen or seen[e.alias].dtype != e.dtype
                                    or tuple(seen[e.alias].shape) != tuple(e.shape)):
            raise ValueError(f"'{e.name}' is tied to '{e.alias}', but no earlier tensor of its "
                             "shape and type has that name.")
        seen[e.name] = e
    if not 0 < sum(all(e.shape) for e in entries) <= _MAX_TENSORS:
        raise ValueError(f"the model needs 1 to {_MAX_TENSORS} tensors that have elements.")


def _site_index() -> int:
    sites = json.loads(os.environ.get("VIADUCT_LOOP") or "{}").get("sites", [])
    site = os.environ.get("VIADUCT_SITE")
    return sites.index(site) if site in sites else 0


def _table(members: Sequence[Member], file_count: int) -> c.Array[_Member]:
    """Returns the members as the C array ckpt_share.member."""
    table, at = (_Member * (_MAX_PARTS + file_count))(), itertools.count(_MAX_PARTS)
    for name, size_bytes, sha256 in members:
        row = table[name if isinstance(name, int) else next(at)]
        row.name = b"" if isinstance(name, int) else name.encode()
        row.size_bytes, row.sha256[:] = size_bytes, bytes.fromhex(sha256)
    return table


def write(folder: Folder, entries: Sequence[Entry], read: Callable[[int, int, int, int], None],
          files: Sequence[str], meta: Mapping[str, Any],
          share: Share | None = None) -> list[Member]:
    """Writes the model, and publishes it together with `files`, which are in the folder already.

    read(index of the entry, first element, count, address) fills at most 65536 elements.
    meta: {"step", "generation", "pass", "script"}; `script_of` gives the last one back.
    With `share`, it does only that stage, and returns what it has hashed.
    """
    check(entries)
    raised: list[BaseException] = []

    def guarded(_: object, entry: int, first: int, count: int, address: int) -> int:
        try:
            read(entry, first, count, address)
        except BaseException as why:    # ctypes would print it and go on
            raised.append(why)
            return -1
        return 0

    numbers = {e.name: i + 1 for i, e in enumerate(entries)}
    tensors = [library.tensor(e.name, e.shape, int(e.is_buffer), DTYPES.index(e.dtype), 0,
                              0 if e.alias is None else numbers[e.alias]) for e in entries]
    label = meta["script"].get("label", {})
    sequence = 2 * label.get("round", 0) + bool(label.get("final"))
    config = _Config(
        os.fsencode(os.environ.get("VIADUCT_RUN", "")) or None, b'{"framework": "pytorch"}',
        json.dumps(meta["script"], sort_keys=True).encode(), meta["step"],
        int(os.environ.get("VIADUCT_SEED") or 0), sequence, meta["generation"],
        meta.get("pass", 0), _site_index(), (library.Tensor * len(tensors))(*tensors),
        (c.c_char_p * len(files))(*(os.fsencode(name) for name in files)),
        len(tensors), len(files), _Read(guarded))
    table = _table(share.members if share else (), len(files))
    try:
        with _hdf5:
            if share:
                _call("write_share", os.fsencode(folder), c.byref(config),
                      _Share(STAGES.index(share.stage), share.writer, share.writers, table))
            else:
                _call("write", os.fsencode(folder), c.byref(config))
    except ViaductError:
        if raised:
            raise raised[0] from None
        raise
    if share is None or share.stage == PUBLISH:
        _remove_other_parts(folder)
    return [Member(row.name.decode() or i, row.size_bytes, bytes(row.sha256).hex())
            for i, row in enumerate(table) if row.name or row.size_bytes]


def adopt(folder: Folder, manifest: bytes) -> None:
    """Publishes a folder whose parts and files were copied and synced, if they match `manifest`.

    model.h5 is written anew.
    """
    with _hdf5:
        _call("adopt", os.fsencode(folder), manifest, len(manifest))
    _remove_other_parts(folder)


def _remove_other_parts(folder: Folder) -> None:
    """Deletes the parts that the manifest does not name.

    They are those of a checkpoint that was withdrawn, or of a writer that was killed.
    """
    wanted = set(all_files(folder))
    for path in Path(folder).glob("part-*"):
        if path.name not in wanted:
            path.unlink(missing_ok=True)


def prune(site_folder: Folder, keep: int) -> None:
    """Removes what is older than the newest `keep` checkpoints."""
    _call("prune", os.fsencode(site_folder), keep)


# ---- reading ----
def script_of(folder: Folder) -> Any:
    """Returns what `write` got as meta["script"]."""
    try:
        script = json.loads(_manifest(folder)["meta"]["script"])
    except (ValueError, RecursionError):
        script = None
    if not isinstance(script, dict):
        raise ViaductError(f"{folder}/{MANIFEST} is damaged: `script` is no JSON object", _CORRUPT)
    return script


def files_of(folder: Folder) -> list[str]:
    """Returns what `write` got as `files`, sorted, under the names that they have now."""
    return stored_names(folder, [(f["name"], f["sha256"]) for f in _manifest(folder)["files"]])


def members_of(folder: Folder) -> list[Member]:
    """Returns what the manifest says of the same files."""
    return [Member(f["name"], f["bytes"], f["sha256"]) for f in _manifest(folder)["files"]]


def all_files(folder: Folder) -> list[str]:
    """Lists every file of the checkpoint, the manifest last."""
    manifest = _manifest(folder)
    stem = "part-{generation:04}-{step:08}".format(**manifest["meta"])
    files = [(f"{stem}-{p['index']:02}-{p['sha256'][:16]}.h5", p["sha256"])
             for p in manifest["parts"]]
    files += [(f["name"], f["sha256"]) for f in manifest["files"]]
    return [*stored_names(folder, files), "model.h5", MANIFEST]


def verify(folder: Folder) -> None:
    """Raises ViaductError, which names the file, unless all have the hashes of the manifest."""
    with _opened(folder) as handle:
        _call("verify", handle, True)


def present(folder: Folder) -> bool:
    """Returns whether the folder has a manifest, and all its files in their sizes."""
    try:
        with _opened(folder) as handle:
            _call("verify", handle, False)
    except ViaductError:
        return False
    return True


def _entry(tensor: Any, as_stored: bool) -> Entry:
    dtype, dims = tensor.get("type", "fp32"), tuple(tensor["dims"])
    shape = dims[:-1] if as_stored and not widened(dtype) else dims
    return Entry(tensor["name"], shape, dtype, tensor["kind"] == "state", tensor.get("alias"))


class Reader:
    """Reads the model of a folder that `verify` has passed. The folder may be removed meanwhile."""

    def __init__(self, folder: Folder) -> None:
        self._handle = c.c_void_p()
        _call("open", os.fsencode(folder), c.byref(self._handle))
        manifest = json.loads(_library().viaduct_ckpt_manifest(self._handle))
        self.entries = [_entry(t, True) for t in manifest["tensors"]]
        self._index = {e.name: i for i, e in enumerate(self.entries)}
        self.entries += [_entry(t, False) for t in manifest["empty"]]
        try:
            with _hdf5:
                _call("read", self._handle, 0, 0, 0, None)      # opens the parts
        except ViaductError:
            self.close()
            raise

    def read(self, name: str, first: int, count: int, address: int) -> None:
        """Copies `count` elements of the row-major tensor to the address."""
        with _hdf5:
            if not self._handle:
                raise ValueError("the checkpoint is closed")
            if count:
                _call("read", self._handle, self._index[name], first, count, address)

    def close(self) -> None:
        with _hdf5:
            if self._handle:
                _library().viaduct_ckpt_close(self._handle)
            self._handle = c.c_void_p()


class FloatReader:
    """Reads the floats of any checkpoint as they are stored, also those of a run with lanes."""

    def __init__(self, folder: Folder) -> None:
        self._handle = c.c_void_p()
        _call("open_any", os.fsencode(folder), c.byref(self._handle))
        manifest = json.loads(_library().viaduct_ckpt_manifest(self._handle))
        self.meta: dict[str, Any] = manifest["meta"]
        self.tensors: list[dict[str, Any]] = manifest["tensors"]
        self._index = {tensor["name"]: i for i, tensor in enumerate(self.tensors)}

    def verify(self) -> None:
        _call("verify", self._handle, True)

    def read(self, name: str, column: int, first: int, count: int, address: int) -> None:
        """Copies floats to the address. column: 0 for the values, 1 + k for optimizer slot k."""
        with _hdf5:
            _call("read_column", self._handle, self._index[name], column, first, count, address)

    def close(self) -> None:
        with _hdf5:
            _library().viaduct_ckpt_close(self._handle)
