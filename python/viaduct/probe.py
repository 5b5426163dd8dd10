"""viaduct.join for `viaduct plan`: a few lanes of the script's loop, measured; no run, no steps.

Of a model over several ranks, this process is the first rank and has no peers (parallel.mesh).
"""
from __future__ import annotations

import contextlib
import ctypes
import json
import os
import resource
import statistics
import time
from typing import Any, Callable, Iterator, List, Optional

import torch
from torch.utils.data import default_collate

from . import parallel
from .alone import Alone
from .errors import exit_now
from .frozen import find
from .listen import Listener
from .loader import arguments_of
from .local import Outer, moments_of
from .optimizer import KINDS, rules_of, take_over, unwrap as unwrap_optimizer
from .parts import parts_of_lane
from .tensors import FROZEN, ROUNDED, STATE, tensors_of, unwrap

LANES, SECONDS = 5, 3.0


class Turns:
    """What a script sees as its loader. len() is for schedules; its value does not matter here."""

    def __init__(self, begin: Callable[[], Iterator[Any]], count: int, dataset: Any) -> None:
        self._begin, self._count, self.dataset = begin, count, dataset

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Any]:
        return self._begin()


class Probe(Alone):
    """Writes $VIADUCT_PROBE, then ends the process."""

    def __init__(self, model: torch.nn.Module, optimizer: Any, samples: int,
                 ignore_frozen_params: bool = False, every: Optional[int] = None,
                 outer_lr: Optional[float] = None, outer_momentum: Optional[float] = None,
                 **_: Any) -> None:
        super().__init__(model, samples, 1)
        optimizer = unwrap_optimizer(optimizer)
        outer = Outer.of(every, outer_lr, outer_momentum)
        self._every = outer.every if outer else 0
        self._rules = outer.rules if outer else rules_of(optimizer)
        parallel.reshard(parallel.fsdp_modules(model))
        ignored = find(unwrap(model), optimizer.param_groups) if ignore_frozen_params else []
        self._held = tensors_of(unwrap(model), optimizer.param_groups, [p for _, p in ignored])
        if outer:
            self._held += moments_of(self._held, optimizer)
        take_over(optimizer, lambda: None)
        self._trained = [(h.tensor, h.gives) for h in self._held if not h.flags and not h.alias]
        # torch's clipping refuses parameters of several meshes. A synchronous run replaces it too.
        self._own_clip = not outer and any(h.place for h in self._held)
        if self._own_clip:
            Listener(lambda _: None, [p for p, _ in self._trained], self.clip_grad_norm_)

    def clip_grad_norm_(self, max_norm: float) -> torch.Tensor:
        return torch.ones(()) if self._own_clip else parallel.clip_(self._trained, max_norm)

    @property
    def steps(self) -> int:
        return self._samples        # for a schedule: which one does not matter here

    def loader(self, dataset: Any, batch_size: int = 1, **options: Any) -> Any:
        dataset, batch_size, options = arguments_of(dataset, batch_size, options)
        return Turns(lambda: self._measure(dataset, batch_size,
                                           options.get("collate_fn") or default_collate),
                     self._samples, dataset)

    def _measure(self, dataset: Any, size: int, collate: Any) -> Iterator[Any]:
        """The same lane again and again; its samples are fetched outside of the time."""
        count = min(int(os.environ["VIADUCT_PROBE_SAMPLES"]), len(dataset))
        batches = [collate([dataset[i] for i in range(p.first, p.first + p.count)])
                   for p in parts_of_lane(0, 0, (0, 0, count), size, parallel.share())]
        start_bytes = _peak_bytes()
        _forget_peak()
        began, seconds, busy = time.monotonic(), [], []
        while len(seconds) < LANES and time.monotonic() - began < SECONDS:
            lane = time.perf_counter(), time.process_time()
            yield from batches
            if torch.cuda.is_initialized():     # a GPU computes on when the calls are back
                torch.cuda.synchronize()
            seconds.append(time.perf_counter() - lane[0])
            busy.append(time.process_time() - lane[1])
        self.tell(count, _median_ms(seconds), _median_ms(busy), start_bytes)

    def tell(self, lane_samples: int, lane_ms: float, lane_cpu_ms: float,
             start_bytes: int = 0) -> None:
        name = {number: name for name, number in KINDS.items()}[self._rules.kind].lower()
        found = {"samples": self._samples, "lane_samples": lane_samples, "lane_ms": lane_ms,
                 "lane_cpu_ms": lane_cpu_ms,
                 "memory_bytes": max(start_bytes, _peak_bytes()), "loop_bytes": _peak_bytes(),
                 "gpu_bytes": torch.cuda.max_memory_reserved(),      # 0 if it used no GPU
                 "every": self._every, "optimizer": name,
                 "optimizer_slots": 2 if name != "sgd" else int(self._rules.momentum),
                 "tensors": [{"name": h.name, "dims": h.dims, "state": bool(h.flags & STATE),
                              "frozen": h.flags == FROZEN, "rounded": bool(h.flags & ROUNDED)}
                             for h in self._held if not h.alias]}
        path = os.environ["VIADUCT_PROBE"]
        with open(path + ".part", "w", encoding="utf-8") as out:
            json.dump(found, out)
        os.replace(path + ".part", path)
        exit_now(0)


def _peak_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def _forget_peak() -> None:
    """A script may build the whole model on the CPU before it splits it. No GPU holds that."""
    with contextlib.suppress(AttributeError):       # only glibc has it
        ctypes.CDLL(None).malloc_trim(0)
    with contextlib.suppress(OSError), open("/proc/self/clear_refs", "w", encoding="ascii") as f:
        f.write("5")


def _median_ms(seconds: List[float]) -> float:
    """Without the first lane, which warms up."""
    return statistics.median(seconds[1:] or seconds) * 1e3
