"""Loads libviaduct, and declares the structures of viaduct.h that its users share. No torch."""
from __future__ import annotations

import ctypes as c
import os
from pathlib import Path
from typing import Any, List, Sequence


class Error(c.Structure):
    _fields_ = [("code", c.c_int), ("text", c.c_char * 768)]


class Tensor(c.Structure):
    _fields_ = [("name", c.c_char_p), ("dim_count", c.c_uint32), ("dims", c.c_uint64 * 8),
                ("flags", c.c_uint32), ("type", c.c_uint32), ("group", c.c_uint32),
                ("alias", c.c_uint32), ("reserved", c.c_uint64 * 4)]


def tensor(name: str, dims: Sequence[int], flags: int, type: int, group: int, alias: int) -> Tensor:
    return Tensor(name.encode(), len(dims), (c.c_uint64 * 8)(*dims), flags, type, group, alias)


def places() -> List[str]:
    """Where libviaduct.so may lie: said by the agent, in the wheel, in a clone, installed."""
    here = Path(__file__).resolve().parent
    said = os.environ.get("VIADUCT_LIBRARY")
    beside = [here / "bundle/lib/libviaduct.so.1", here / "../../libviaduct.so",
              here / "../../../libviaduct.so.1"]
    return [said] if said else [str(p) for p in beside if p.exists()] + ["libviaduct.so.1"]


_loaded: Any = None


def load() -> Any:
    """The library. Each user declares the functions that it calls."""
    global _loaded
    if _loaded is not None:
        return _loaded
    path = places()[0]
    try:
        library = c.CDLL(path)
    except OSError as why:
        raise ImportError(f"viaduct: cannot load {path}: {why}. Install the wheel, or set the path "
                          "of the library: VIADUCT_LIBRARY=/path/to/libviaduct.so.1") from None
    if not hasattr(library, "viaduct_api_version"):
        raise ImportError(f"viaduct: {path} is older than this Python package. Install both from "
                          "one version.")
    _loaded = library
    return library
