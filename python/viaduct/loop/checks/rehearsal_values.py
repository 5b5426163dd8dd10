"""Short texts for a script's values, which are equal if the bits are. For rehearsal.py."""
from __future__ import annotations

import collections
import dis
import itertools
import os
import sys
import sysconfig
import zlib
from collections.abc import Iterable, Iterator, Mapping
from types import FrameType
from typing import Any

import torch

from ...common.tensors import hashes
from ...common.tensors.inventory import accessors_of, fields_of
from ...common.tensors.local_shards import local

SHOWN_ITEMS = 16            # a longer list gets one text
SHOWN_ELEMENTS = 4
SMALL_ELEMENTS = 1 << 20    # a larger tensor that no step trains is only sampled
MAX_DEPTH = 8
NUMBERS = (type(None), bool, int, float, complex)
SEQUENCES = (list, tuple, collections.deque)
LIBRARIES = (os.path.dirname(os.path.dirname(os.path.dirname(__file__))) + os.sep,
             sysconfig.get_path("stdlib") + os.sep, "<")


def _tensor_text(tensor: torch.Tensor) -> str:
    part = local(tensor)
    if part.is_sparse:
        part = part.coalesce().values()
    if (part.layout != torch.strided or part.is_meta or part.is_nested or part.is_quantized
            or type(part).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__):
        return type(part).__name__
    if part.numel() <= SHOWN_ELEMENTS:
        return str(part.tolist())
    frozen = isinstance(tensor, torch.nn.Parameter) and not tensor.requires_grad
    if frozen and part.numel() > SMALL_ELEMENTS:
        return f"hash {zlib.crc32(str(hashes.sample(part).tolist()).encode()):08x}"
    value = zlib.crc32(b"%d" % hashes.box_hash(part, (0,) * part.dim()))
    return f"norm {hashes.sum_of_squares(part) ** 0.5:.9g}, hash {value:08x}"


def text_of(value: Any) -> str:
    if isinstance(value, torch.Tensor):
        return _tensor_text(value)
    if isinstance(value, (*NUMBERS, str, bytes)):
        text = repr(value)
    elif isinstance(value, tuple):
        text = f"({', '.join(map(text_of, value))})"
    elif isinstance(value, (set, frozenset)):
        text = f"{{{', '.join(sorted(map(text_of, value)))}}}"
    elif type(value).__module__ == "numpy" and hasattr(value, "dtype"):
        small = value.size <= SHOWN_ELEMENTS or value.dtype.hasobject
        text = digest(value.tolist()) if value.dtype.hasobject else (
            str(value.tolist()) if small else f"hash {zlib.crc32(value.tobytes()):08x}")
    else:
        return type(value).__name__
    return text if len(text) <= 60 else f"hash {zlib.crc32(text.encode(errors='replace')):08x}"


def _leaves(value: object, path: str, depth: int) -> Iterator[tuple[str, str]]:
    if isinstance(value, (torch.nn.Module, torch.optim.Optimizer)) or depth > MAX_DEPTH:
        return      # the trace has them under their own kinds
    if isinstance(value, SEQUENCES) and len(value) > SHOWN_ITEMS:
        yield path, f"{len(value)} items, {digest(value, depth)}"
        return
    accessors = None if isinstance(value, Mapping) else accessors_of(value)
    inner = accessors[0]() if accessors else fields_of(value) or value
    if isinstance(inner, (Mapping, *SEQUENCES)):
        for key, item in inner.items() if isinstance(inner, Mapping) else enumerate(inner):
            yield from _leaves(item, f"{path}[{text_of(key)}]", depth + 1)
    else:
        yield path, text_of(inner)


def flatten(values: Mapping[str, object]) -> dict[str, str]:
    """A text for each number or tensor inside, by paths like my['best']."""
    return {path: text for name, value in values.items() for path, text in _leaves(value, name, 0)}


def digest(value: object, depth: int = 0) -> str:
    """One text for all that a value holds."""
    items = value if isinstance(value, SEQUENCES) else [value]
    leaves = [sorted(_leaves(item, "", depth + 1)) for item in items]
    return f"hash {zlib.crc32(ascii(leaves).encode()):08x}"


def unordered(values: Iterable[object]) -> str:
    """An optimizer's state has the order of the first gradients, and a restored one another."""
    return digest(sorted(digest(value) for value in values if value))


# ---- what the script has not named ----
def is_library(path: str) -> bool:
    return path.startswith(LIBRARIES) or "site-packages" in path or "dist-packages" in path


def script_frames() -> Iterator[FrameType]:
    """The callers that are the user's code, the innermost first."""
    frame: FrameType | None = sys._getframe()
    while frame:
        if not is_library(frame.f_code.co_filename):
            yield frame
        frame = frame.f_back


def breaks() -> bool:
    """Whether `break` closes the loop. An exception closes it too, and must take its course."""
    frame = next(script_frames(), None)
    return frame is not None and dis.opname[frame.f_code.co_code[frame.f_lasti]] in (
        "POP_TOP", "POP_ITER")


def is_scripts(kind: type) -> bool:
    path = getattr(sys.modules.get(kind.__module__), "__file__", None)
    return bool(path) and not is_library(str(path))


def _reachable(name: str, value: object, depth: int) -> Iterator[tuple[str, object]]:
    """The value, and what small containers and objects of the script's own classes hold."""
    yield name, value
    inner: Iterable[tuple[str, object]] = ()
    if isinstance(value, dict) and len(value) <= SHOWN_ITEMS:
        inner = ((f"{name}[{text_of(key)}]", item) for key, item in value.items())
    elif isinstance(value, SEQUENCES) and len(value) <= SHOWN_ITEMS:
        inner = ((f"{name}[{i}]", item) for i, item in enumerate(value))
    elif is_scripts(type(value)):
        inner = ((f"{name}.{key}", item) for key, item in getattr(value, "__dict__", {}).items()
                 if not (isinstance(value, torch.nn.Module) and key.startswith("_")))
    for path, item in list(inner) if depth else ():
        yield from _reachable(path, item, depth - 1)


def _training_state(value: Any, known: set[int]) -> str | None:
    """Of an object whose state acts sooner or later, if perhaps not in these few steps."""
    if isinstance(value, torch.nn.Module):
        others = [p for p in value.parameters() if id(p) not in known]
        return digest(others) if others else None
    names = [kind.__name__ for kind in type(value).__mro__]
    if not {"GradScaler", "LRScheduler"}.isdisjoint(names):
        state = value.state_dict()
        return ", ".join(f"{key.lstrip('_')} {state[key]}" for key in (
            "scale", "_growth_tracker", "last_epoch") if key in state)
    return None


def _hint(value: object) -> str | None:
    if isinstance(value, torch.Tensor):
        return text_of(value) if value.numel() <= SMALL_ELEMENTS else None
    if isinstance(value, (dict, set, *SEQUENCES)):
        return f"{len(value)} items"
    module = type(value).__module__
    if isinstance(value, NUMBERS) or (module == "numpy" and getattr(value, "shape", None) == ()):
        return text_of(value)
    is_generator = isinstance(value, torch.Generator) or module.startswith(("random", "numpy.ran"))
    return digest(value) if is_generator and accessors_of(value) else None


def of_script(tensors: Iterable[torch.Tensor]) -> tuple[dict[str, str], dict[str, str]]:
    """Of the script's variables: plain values, and schedules, scalers and modules.

    tensors: those of the run's state, which are left out.
    """
    known, scopes = set(map(id, tensors)), dict[str, object]()
    frames = list(script_frames())
    for scope in itertools.chain((f.f_locals for f in frames), (f.f_globals for f in frames)):
        for name, value in list(scope.items()):
            if not name.startswith("__"):
                scopes.setdefault(name, value)
    plain, objects = {}, {}
    for name, value in scopes.items():
        for path, item in _reachable(name, value, 2):
            if id(item) in known:
                continue
            if state := _training_state(item, known):
                objects[f"{path} ({type(item).__name__})"] = state
            elif hint := _hint(item):
                plain[path] = hint
    return plain, objects
