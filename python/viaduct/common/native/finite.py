"""Calls the rule of lib/base/training/finite.h for NaN and infinity in a model. No torch."""
from __future__ import annotations

import ctypes as c
import functools
import re
from collections.abc import Sequence
from typing import Any

from ... import library

_WARNING_BYTES = 400    # FINITE_WARNING_BYTES


class Tensor(c.Structure):
    """Describes a tensor of floats, as struct finite_tensor does."""

    _fields_ = [("name", c.c_char_p), ("total", c.c_uint64), ("nan", c.c_uint64),
                ("plus_infinity", c.c_uint64), ("minus_infinity", c.c_uint64), ("rows", c.c_uint64),
                ("has_counter", c.c_bool), ("is_trained", c.c_bool), ("has_diverged", c.c_bool)]


@functools.cache
def _library() -> Any:
    loaded = library.load()
    loaded.viaduct_finite_parameter.restype = c.c_char_p
    loaded.viaduct_finite_is_broken.restype = c.c_bool
    loaded.viaduct_finite_diverged.restype = c.POINTER(Tensor)
    return loaded


@functools.cache
def _parameter() -> re.Pattern[str]:
    return re.compile(_library().viaduct_finite_parameter().decode())


def is_parameter(name: str) -> bool:
    """Returns whether PyTorch's layers or reparametrizations give a parameter such a name."""
    return bool(_parameter().search(name))


def is_broken(tensor: Tensor) -> bool:
    """Returns whether this tensor alone stops the export."""
    return bool(_library().viaduct_finite_is_broken(c.byref(tensor)))


def diverged(tensors: Sequence[Tensor]) -> str | None:
    """Names the tensor with the most NaN if the model as a whole has diverged."""
    array = (Tensor * len(tensors))(*tensors)
    worst = _library().viaduct_finite_diverged(array, c.c_size_t(len(array)))
    return worst.contents.name.decode() if worst else None


def warning(tensors: Sequence[Tensor]) -> str | None:
    """Returns a warning about the most doubtful tensor, if there is one."""
    array, text = (Tensor * len(tensors))(*tensors), c.create_string_buffer(_WARNING_BYTES)
    _library().viaduct_finite_warning(array, c.c_size_t(len(array)), text)
    return text.value.decode() or None
