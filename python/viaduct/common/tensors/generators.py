"""The process's default random number generators."""
from __future__ import annotations

import array
import random
from collections.abc import Sequence
from typing import Any

import torch

from .devices import module_of

GPU_KEYS = ("cuda", "gpus")     # of the current device, and of the model's


def _numpy() -> Any:
    try:
        import numpy.random
    except ImportError:
        return None
    return numpy.random


NUMPY = _numpy()


def get(gpus: Sequence[torch.device] = ()) -> dict[str, Any]:
    """gpus: those of the model. A script need not make one of them the current device."""
    version, words, gauss = random.getstate()
    found = {"random": (version, array.array("I", words).tobytes(), gauss),
             "torch": torch.get_rng_state()}
    if NUMPY:
        found["numpy"] = NUMPY.get_state(legacy=False)
    if torch.cuda.is_initialized():
        found["cuda"] = torch.cuda.get_rng_state()
    if gpus:
        found["gpus"] = [module_of(gpu).get_rng_state(gpu) for gpu in gpus]
    return found


def put(found: dict[str, Any], gpus: Sequence[torch.device] = ()) -> None:
    version, words, gauss = found["random"]
    random.setstate((version, tuple(array.array("I", words)), gauss))
    torch.set_rng_state(found["torch"])
    if NUMPY and "numpy" in found:
        NUMPY.set_state(found["numpy"])
    if "cuda" in found and torch.cuda.is_available():
        torch.cuda.set_rng_state(found["cuda"])
    for gpu, state in zip(gpus, found.get("gpus", ())):
        module_of(gpu).set_rng_state(state, gpu)


def seed(value: int) -> None:
    random.seed(value)
    torch.manual_seed(value % (1 << 63))
    if NUMPY:
        NUMPY.seed(value % (1 << 32))
