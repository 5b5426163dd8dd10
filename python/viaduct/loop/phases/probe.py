"""A few steps of a script with its own loop, measured for `viaduct plan`. All ranks of a site run.

Seals and boxes are counted, not made, so that the plan can say that they would not fit.
cli/script_probe.c reads the answer.
"""
from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import statistics
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Callable, NamedTuple

import torch

from ...common import timing
from ...common.local_steps.late_outer import LateOuter
from ...common.tensors import devices
from ...errors import exit_now
from ..checkpoint import pace_policy
from ..position import EPOCHS, STEPS
from ..run import Number, Parameters
from ..state.frozen import Frozen
from ..stepping.learned import Learned
from ..sync.exchange.exchanges import LARGE_BYTES, NOTE_BYTES
from .base import ShortRun

MIN_STEPS, MAX_STEPS, SECONDS = 3, 8, 3.0
COPY_BYTES = 64 << 20       # more than caches hold


class Time(NamedTuple):
    wall_s: float
    cpu_s: float

    @staticmethod
    def now() -> Time:
        if torch.cuda.is_initialized():     # a GPU computes on when the calls are back
            torch.cuda.synchronize()
        return Time(time.perf_counter(), time.process_time())

    def elapsed(self) -> Time:
        return Time(*(end - begin for begin, end in zip(self, Time.now())))


def _timed(work: Callable[[], object]) -> Time:
    """The second time, because the first touches new memory."""
    work()
    began = Time.now()
    work()
    return began.elapsed()


def _median(times: list[Time]) -> Time:
    """Without the first, which warms up."""
    return Time(*map(statistics.median, zip(*(times[1:] or times))))


def _peak_bytes() -> int:
    """Without mapped files, such as PyTorch's libraries: processes share these."""
    kb = dict(re.findall(r"(VmHWM|RssFile):\s*(\d+)", Path("/proc/self/status").read_text()))
    return 1024 * (int(kb.get("VmHWM", 0)) - int(kb.get("RssFile", 0)))


def _host_tensor(count: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Pinned if a run would pin it, and the driver lets it."""
    with contextlib.suppress(RuntimeError):
        return torch.empty(count, dtype=dtype, device="cpu", pin_memory=devices.is_gpu(device))
    return torch.empty(count, dtype=dtype, device="cpu")


def _copy_time(size_bytes: float, device: torch.device) -> Time:
    count = int(min(max(size_bytes, 1), COPY_BYTES))
    source = torch.ones(count, dtype=torch.uint8, device=device)
    target = _host_tensor(count, torch.uint8, device)
    return Time(*(s * size_bytes / count for s in _timed(lambda: target.copy_(source))))


class ProbeRun(ShortRun):
    """Writes $VIADUCT_PROBE."""

    def __init__(self, model: torch.nn.Module, state: Mapping[str, object] | None,
                 options: Mapping[str, object]) -> None:
        super().__init__(model, state, options)
        self._parts.weights.imitate(self._settings)
        self._began: Time | None = None
        self._step_times: list[Time] = []
        self._sums_before_s, self._sums_shares = 0.0, list[float]()
        self._capture_times: list[Time] = []
        self._seal_bytes: list[int] = []
        self._start_bytes = 0
        self._exchanges: list[list[str]] = []       # of a step: the gradients that each averages
        self._last_exchanges: list[list[str]] = []
        self._samples = 0                           # of the first step
        self._loop_kind: str | None = None
        self._loop_count: int | None = None

    @property
    def _device(self) -> torch.device:
        return next(iter(self._parts.weights.parameters.values())).device

    def _loop(self, kind: str, count: int | None) -> Iterator[int]:
        self._loop_kind, self._loop_count = kind, count
        return super()._loop(kind, count)

    def average(self, only: Parameters | None = None, **values: Number | None) -> None:
        if isinstance(only, torch.nn.Module):
            only = only.parameters()
        elif isinstance(only, torch.optim.Optimizer):
            only = [p for group in only.param_groups for p in group["params"]]
        only = None if only is None else list(only)
        super().average(only, **values)
        weights = self._parts.weights
        names = weights.parameters if only is None else weights.hooks.names_of(only)
        self._exchanges.append([n for n in names if weights.parameters[n].grad is not None])

    def _gather(self, value: object) -> list[Any]:
        self._exchanges.append([])
        return super()._gather(value)

    # ---- steps ----
    def step_begins(self) -> None:
        if not self._seal_bytes:
            # A script may build the whole model before it shards it. No seal exists then.
            self._start_bytes = _peak_bytes()
            with contextlib.suppress(OSError):
                Path("/proc/self/clear_refs").write_text("5")
        self._end_step()
        made, spent_s = len(self._step_times), sum(t.wall_s for t in self._step_times)
        enough = made >= MAX_STEPS or (made >= MIN_STEPS and spent_s > SECONDS)
        if self._site.broadcast(b"1" if enough else b""):
            self.finish()
        self._began, self._sums_before_s = Time.now(), timing.read().sums_s

    def _end_step(self) -> None:
        if self._began and any(self._exchanges):
            self._step_times.append(self._began.elapsed())
            self._sums_shares.append(
                (timing.read().sums_s - self._sums_before_s) / self._step_times[-1].wall_s)
            taken = sum(loader.samples for loader in self._parts.loaders[:1])
            if len(self._step_times) == 1:      # the last step of an epoch may be short
                self._samples = taken
            self._last_exchanges = self._exchanges
        self._began, self._exchanges = None, []
        began = Time.now()
        snapshot = self._parts.snapshots.capture()
        header_bytes = len(json.dumps([snapshot.tree, [item.piece(0) for item in snapshot.items]]))
        self._capture_times.append(began.elapsed())
        self._seal_bytes.append(header_bytes + sum(item.tensor.nbytes for item in snapshot.items))

    # ---- the answer ----
    def _imitate_rollback(self) -> None:
        """Its two copies of all that changes take memory, and are part of each seal."""
        weights, frozen = self._parts.weights, Frozen()
        frozen.watch(weights.parameters)
        learned = Learned(self._site.model, self.state, frozen, weights.outer)
        self._copies = learned.take(), learned.take()
        self._seal_bytes = [each + 2 * self._seal_bytes[-1] for each in self._seal_bytes]

    def finish(self) -> None:
        if self._began:
            self._end_step()
        if not self._step_times:
            raise RuntimeError("the script made no step with gradients and run.average()")
        site, outer = self._site, self._parts.weights.outer
        if self._settings.rolls_back:
            self._imitate_rollback()
        if isinstance(outer, LateOuter):
            outer.depart(trains_on=self._settings.overlap > 0, coded=False)
        elif outer:
            outer.changes()         # the end of a round needs their memory
        mine: dict[str, object]
        mine = {"start_bytes": self._start_bytes, "plain_bytes": _peak_bytes(),
                "gpu_bytes": torch.cuda.max_memory_reserved(),      # 0 if it used no GPU
                # A slot keeps the size of its largest seal.
                "seal_bytes": sum(max(self._seal_bytes[slot::2] + self._seal_bytes[-1:])
                                  for slot in (0, 1))}
        found = site.share(lambda: [sorted(outer.common)] if outer else self._last_exchanges)
        exchanges = [sorted(set().union(*names)) for names in zip(*found)]
        chunks, exchange_time = self._exchange(exchanges)
        seal_every, seal_time = self._seals(chunks)
        mine.update(self._boxes(chunks, seal_every), chunks=chunks,
                    sums_share=statistics.median(self._sums_shares),
                    **self._times(seal_time, exchange_time))
        _, data = self._parts.weights.buffers.pack()
        ranks = site.share(lambda: {**mine, "buffer_bytes": len(data)})
        if site.rank == 0:
            path = Path(os.environ["VIADUCT_PROBE"])
            path.with_suffix(".part").write_text(json.dumps(self._told(ranks, len(exchanges))))
            path.with_suffix(".part").replace(path)
        site.gather(b"")
        exit_now(0)

    def _exchange(self, exchanges: list[list[str]]) -> tuple[list[list[int]], Time]:
        """This rank's chunks in each exchange, and what moving them adds. Spoils the weights."""
        sums, parameters = self._parts.group.sums, self._parts.weights.parameters
        chunks: list[list[int]] = [[] for _ in exchanges]
        total = Time(0, 0)
        boxes: dict[int, torch.Tensor] = {}

        def box(chunk: int) -> torch.Tensor:
            if chunk not in boxes:
                boxes[chunk] = _host_tensor(sums.chunks[chunk][1], torch.float32, self._device)
            return boxes[chunk]

        for i, used in enumerate(exchanges if self._settings.across else ()):
            values = {name: parameters[name].detach() for name in used if name in parameters}

            def across(i: int = i, used: list[str] = used,
                       values: dict[str, torch.Tensor] = values) -> None:
                chunks[i] = sums.collect(values, 1.0, box, used)
                sums.deliver(box, used, 1.0, values)

            added = _timed(across)
            # A synchronous step has been measured with its mean inside the site.
            counted = (Time(0, 0) if self._settings.local
                       else _timed(functools.partial(sums.average, values, 1.0, used)))
            total = Time(*(t + max(a - c, 0) for t, a, c in zip(total, added, counted)))
        return chunks, total

    def _seals(self, chunks: list[list[int]]) -> tuple[int, Time]:
        """Collective. The steps between two seals, and what seals and journal add to each."""
        settings, sizes = self._settings, self._parts.group.sums.chunks
        # The first captures compare hashes.
        capture = min(self._capture_times[-1], _median(self._capture_times))
        copy = _copy_time(self._seal_bytes[-1], self._device)
        seal = Time(*(a + b for a, b in zip(copy, capture)))
        kept = [0 if settings.local else 4 * sum(sizes[i][1] for i in each) for each in chunks]
        costs = pace_policy.Costs(seal.wall_s, _median(self._step_times).wall_s,
                                  self._seal_bytes[-1], sum(kept), sum(kept[-1:]))
        on_gpu, wishes = zip(*self._site.share(
            lambda: [devices.is_gpu(self._device), list(pace_policy.wish(costs))]))
        is_paced = settings.paced and any(on_gpu)
        every = pace_policy.interval(wishes) if is_paced else settings.seal_every
        every = min(every, settings.local.every) if settings.local else every
        journal_s = (every - 1) * costs.last_sum_bytes / pace_policy.JOURNAL_BYTES_PER_S
        return every, Time(*((each + journal_s) / every for each in seal))

    def _boxes(self, chunks: list[list[int]], seal_every: int) -> dict[str, int]:
        """The journal keeps the sums since a seal. The comparison before a checkpoint is a further
        exchange, so the step's last sum is among them. A large one takes the outbox's place."""
        sizes = [4 * elements for _, elements in self._parts.group.sums.chunks]
        each = [sum(sizes[i] for i in exchange) for exchange in chunks]
        steps = 1 if self._settings.local else seal_every
        is_pinned = devices.is_gpu(self._device)
        freed = sum(last for last in each[-1:] if last >= LARGE_BYTES and not is_pinned)
        return {"box_bytes": 2 * sum(sizes[i] for i in set().union(*chunks)) - freed,
                "journal_bytes": steps * sum(each)}

    def _times(self, seal: Time, exchange: Time) -> dict[str, float]:
        times = {"step": _median(self._step_times), "seal": seal, "exchange": exchange}
        return {f"{name}_{unit}": 1e3 * value for name, each in times.items()
                for unit, value in zip(("ms", "cpu_ms"), each)}

    def _told(self, ranks: list[dict[str, Any]], exchanges: int) -> dict[str, Any]:
        sums = self._parts.group.sums
        given = [i for rank in ranks for exchange in rank.pop("chunks") for i in exchange]
        used, buffer_bytes = set(given), sum(rank["buffer_bytes"] for rank in ranks)
        # As sync/exchange/exchanges.py declares them, because that decides which shard has which.
        note = (NOTE_BYTES + self._parts.weights.buffers.size_bytes) // 4
        tensors = [(f"note.{i}", note, False) for i in range(len(self._settings.sites))]
        tensors += [(name, count, i in used) for i, (name, count) in enumerate(sums.chunks)]
        samples = 0
        with contextlib.suppress(TypeError, IndexError):        # a stream, or no loader
            samples = len(self._parts.loaders[0].dataset)
        return {"ranks": ranks, "data_ranks": self._site.data_size, "exchanges": exchanges,
                "measured_steps": len(self._step_times), "reader_samples": self._samples,
                "samples": samples, "buffer_bytes": buffer_bytes,
                "exchanged_elements": sum(sums.chunks[i][1] for i in given),
                "epochs": self._loop_count if self._loop_kind == EPOCHS else None,
                "steps": self._loop_count if self._loop_kind == STEPS else (
                    None if self._loop_count else self._parts.notices.expected_steps),
                "tensors": [{"name": name, "dims": [count], "frozen": not moves}
                            for name, count, moves in tensors],
                "parameters": sum(count for _, count in sums.chunks)}
