"""Makes all calls of NCCL for a group over several sites. Not run on a GPU.

Only the program's thread comes here, so the calls keep its order. None waits for another site.
"""
from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import Any, Callable

import torch
import torch.distributed as dist

from ..running.tensors import wait_elsewhere
from ..running.work import Kernels
from ..timeouts.watchdog import Alarm
from ..transport.line import Late


def _end_process(text: str) -> None:
    try:
        print(f"viaduct: {text}", file=sys.stderr, flush=True)
    finally:
        os.abort()


def _options(kind: Any, op: Any, **more: int) -> Any:
    options = kind()
    for name, value in {"reduceOp": op, **more}.items():
        setattr(options, name, value)
    return options


class Nccl:
    """Calls PyTorch's own group of the members at this site. Alarms replace its watchdog."""

    def __init__(self, native: Any, gpu_type: str) -> None:
        self._native = native
        self._gpu_type = "" if os.environ.get("VIADUCT_NCCL") == "off" else gpu_type
        self._averaging = _options(dist.AllreduceOptions, dist.ReduceOp.AVG)    # for each bucket
        self._guards: dict[str, Alarm] = {}

    def serves(self, tensor: torch.Tensor) -> bool:
        """Returns whether the backend for a tensor is NCCL. An alarm could not abort gloo."""
        return tensor.device.type == self._gpu_type

    def average(self, row: torch.Tensor) -> Any:
        return self._native.allreduce([row], self._averaging)

    def all_reduce(self, row: torch.Tensor, op: Any) -> Any:
        return self._native.allreduce([row], _options(dist.AllreduceOptions, op))

    def reduce_scatter(self, row: torch.Tensor, widths: Sequence[int], op: Any) -> list[Any]:
        """Begins to add up each slice of `row` at its member, in place."""
        native, works = self._native, []
        if len(widths) == 1:
            return []
        rest = dict(enumerate(row.split(list(widths))))
        if 0 < (width := widths[0]) <= widths[-1] and len(set(widths[:-1])) == 1:
            start = getattr(native, "reduce_scatter_single", None) or native._reduce_scatter_base
            works.append(start(rest[native.rank()][:width], row[:width * len(widths)],
                               _options(dist.ReduceScatterOptions, op)))
            rest = {len(widths) - 1: row[width * len(widths):]}
        return works + [native.reduce([values], _options(dist.ReduceOptions, op, rootRank=at))
                        for at, values in rest.items() if len(values)]

    def transfer(self, direction: str, tensor: torch.Tensor, at: int) -> Any:
        """Begins a send or a recv."""
        return getattr(self._native, direction)([tensor], at, 0)

    def transfer_all(self, transfers: Sequence[tuple[str, torch.Tensor, int]]) -> Any:
        """Begins several sends and recvs as one call, so that they need no order."""
        device = transfers[0][1].device
        self._native._start_coalescing(device)
        for each in transfers:
            self.transfer(*each)
        return self._native._end_coalescing(device)

    def is_eager(self) -> bool:
        """Returns whether the members have connected when the group was made."""
        return self._native.bound_device_id is not None

    def watch(self, works: Sequence[Any], device: torch.device,
              limit_s: float) -> Callable[[], None]:
        """Returns the wait for these calls, for another thread."""
        if not works:
            return wait_elsewhere(works, device)
        # Where PyTorch cannot abort a group, the process ends, as under NCCL's watchdog.
        alarm = Alarm(limit_s, getattr(self._native, "abort", os.abort), works[-1].is_completed)
        wait = wait_elsewhere(works, device)

        def checked() -> None:
            wait()
            if alarm.cancel():
                raise Late(f"Timed out after {limit_s:g} s, waiting for the sum inside this site")
        return checked

    def guard(self, what: str, kernels: Kernels, limit_s: float) -> None:
        """Ends the process if a call hangs for which only the GPU waits.

        After an abort, the program would go on with garbage. The limit is doubled, because the
        hosts' comparison of the calls gives a better error. A later call with the same `what`
        follows this one on its stream, and takes over.
        """
        if earlier := self._guards.get(what):
            earlier.cancel()
        self._guards[what] = Alarm(2 * limit_s, lambda: _end_process(
            f"Timed out after {2 * limit_s:g} s, waiting for {what}"), kernels.is_completed)

    def close(self) -> None:
        while self._guards:
            self._guards.popitem()[1].cancel()
