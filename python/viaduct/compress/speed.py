"""How fast a candidate is on one thread, so that the run page can show them side by side.

The speed decides nothing. Otherwise the load of the exporting machine would choose which file
becomes a version.
"""
from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import torch

from .batches import Model, Tensors

WARM_UP = 3         # the first calls prepare memory
LEAST_CALLS, MOST_CALLS = 20, 500
ENOUGH_S, LONGEST_S = 1, 10


def latency_ms(call: Callable[[], Any]) -> dict[str, float]:
    """The median and the 99th percentile."""
    times: list[float] = []
    began = time.perf_counter()
    while len(times) < MOST_CALLS:
        before = time.perf_counter()
        call()
        now = time.perf_counter()
        times.append(1e3 * (now - before))
        if len(times) > WARM_UP and now - began > (LONGEST_S if len(times) < LEAST_CALLS
                                                   else ENOUGH_S):
            break
    times = sorted(times[WARM_UP:])
    return {"p50": times[len(times) // 2], "p99": times[len(times) * 99 // 100]}


def speed(engine: str, per: str, median_ms: float) -> dict[str, Any]:
    """per: sample or token."""
    return {"engine": engine, "per": per, "ms": median_ms}


def in_pytorch(model: Model, example: Tensors, per_token: bool) -> dict[str, Any] | None:
    """A token is a text of that length, which costs about as much as a step of generation."""
    inputs = [t[:1, :1] if per_token and t.dim() > 1 else t[:1] if t.dim() else t for t in example]
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        with torch.no_grad():
            return speed("PyTorch", "token" if per_token else "sample",
                         latency_ms(lambda: model(*inputs))["p50"])
    except Exception:       # a model may take only whole batches or texts, and is none the worse
        return None
    finally:
        torch.set_num_threads(threads)
