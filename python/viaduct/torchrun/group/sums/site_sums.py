"""Adds up the tensors of a site's members, with NCCL or on the host. Not run on a GPU."""
from __future__ import annotations

import queue
from collections.abc import Sequence
from contextlib import nullcontext
from typing import Any, Callable, Protocol

import torch
import torch.distributed as dist

from ....common import locks
from ..running import callbacks
from ..running.calls import Call, Calls, Turn
from ..running.tensors import (
    Queued,
    behind,
    flat,
    is_flat,
    kept_for_stream,
    on_host,
    on_stream,
    refuse_capture,
    write,
)
from ..running.work import Work
from ..transport.members import Members
from ..transport.parcels import as_bytes
from . import sections
from .nccl import Nccl
from .reductions import Reduction
from .sections import Section

LOCAL_SUM = "the sum inside this site"
Widths = Callable[[Section], Sequence[int]]


class Summed(Protocol):
    def __call__(self, part: Section, room: torch.Tensor | None = None) -> torch.Tensor:
        """Returns this member's slice of the site's sum, for one section after the other.

        room: where to put the slice if it is copied to the host.
        """


class SiteSums:
    """Starts the calls of one group that begin with a sum inside the site."""

    def __init__(self, members: Members, calls: Calls, nccl: Nccl) -> None:
        self._members, self._calls, self._nccl = members, calls, nccl
        self._copies = sections.Copies()
        self._is_torn = False       # the members here may have called NCCL unequally often
        self._newest_local: Queued | None = None

    def follow_local(self) -> None:
        """Orders the current stream behind the sums for which the host has not waited."""
        if self._newest_local:
            self._newest_local.wait()

    def _prepare_nccl(self, call: Call) -> bool:
        """Returns whether NCCL makes this sum, and then waits for the calls that use its memory."""
        if not self._nccl.serves(call.reads[0]) or self._calls.is_in_callback():
            return False
        if self._is_torn:
            raise dist.DistBackendError("viaduct: an earlier sum of this group has failed halfway")
        for earlier in self._calls.before(call):
            earlier.settle()
        return True

    def average_bucket(self, bucket: torch.Tensor, is_last: bool, limit_s: float) -> Any:
        """Returns the future of the site's mean of a bucket of DDP, or None without NCCL.

        DDP has checked that its buckets are alike, and its backward pass ends only with the last.
        So the members compare only that call, and the others cost little more than NCCL's.
        """
        if not self._prepare_nccl(Call("all_reduce", [bucket], [bucket])):
            return None
        refuse_capture(bucket.device)
        is_alone = len(self._members.here) == 1
        natives = [] if is_alone else [self._nccl.average(bucket)]
        if natives and not is_last:
            self._nccl.guard(LOCAL_SUM, natives[0], limit_s)
            return callbacks.of_tensor(natives[0].get_future())
        work = Work([bucket])
        with nullcontext() if is_alone else behind(natives, bucket.device, "site sums"):
            work.kernels.append(Queued(bucket.device))
        if natives:     # NCCL's work would keep the bucket alive when DDP makes new ones
            self._nccl.guard(LOCAL_SUM, work.kernels[0], limit_s)
        if is_last:
            self._compare(Call("all_reduce of DDP's buckets inside the site, the last of "
                               f"{bucket.numel()} x {bucket.dtype}"), work, limit_s)
        else:
            work.finish()
        return callbacks.of_tensor(work.get_future())

    def _compare(self, call: Call, work: Work, limit_s: float) -> Work:
        """Ends the work once all members here have made the call, whatever their GPUs do."""
        return self._calls.start(Call(call.name, crosses=False), work, limit_s, lambda turn: None)

    def start_local(self, call: Call, work: Work, how: Reduction, factor: float,
                    limit_s: float) -> Work:
        """Starts an all_reduce that stays inside the site, and multiplies its result.

        With NCCL, the host waits only until the members have compared their calls.
        """
        def deliver(row: torch.Tensor) -> None:
            how.after(row)
            if factor != 1 and (row.is_floating_point() or row.is_complex()):
                row.mul_(factor)
            elif factor != 1:
                row.copy_(row.double().mul_(factor).round_())
            write(call.writes, as_bytes(row), "the group")

        def job(turn: Turn) -> None:
            row = on_host(how.before(flat(call.reads)))
            turn.inside.reduce(row, how.combine)
            deliver(turn.inside.spread(row))
        if not self._prepare_nccl(call):
            return self._calls.start(call, work, limit_s, job)
        is_alone = len(self._members.here) == 1
        with nullcontext() if is_alone else on_stream("site sums", call.reads), torch.no_grad():
            row = how.before(flat(call.reads))
            if not is_alone:
                self._nccl.all_reduce(row, how.native).wait()
            deliver(row)
            queued = self._newest_local = Queued(row.device)
        work.kernels.append(queued)
        if not is_alone:
            self._nccl.guard(LOCAL_SUM, queued, limit_s)
        return self._compare(call, work, limit_s)

    def start(self, call: Call, work: Work, how: Reduction, limit_s: float,
              parts: Sequence[Section], widths: Widths, job: Callable[[Turn, Summed], None],
              copy: bool = False, is_coded: bool = False) -> Work:
        """Starts a sum of call.reads that crosses, and whose thread does the job.

        This thread calls NCCL for all sections. If their copies lack room, it waits for the link.
        A slice is on the host, unless NCCL has made it and it `is_coded`.
        """
        def on_hosts(turn: Turn, part: Section) -> torch.Tensor:
            row = on_host(how.before(flat(part.of(call.reads), copy)))
            return turn.inside.reduce_scatter(row, widths(part), how.combine)
        self.follow_local()
        if not self._prepare_nccl(call):
            return self._calls.start(call, work, limit_s, lambda turn: job(
                turn, lambda part, room=None: on_hosts(turn, part)))
        sums: queue.SimpleQueue[tuple[torch.Tensor, Callable[[], None]] | None]
        sums, releases, taken = queue.SimpleQueue(), [], 0

        def begin(part: Section) -> None:
            views = part.of(call.reads)
            copied_bytes = 0 if is_flat(views) and not copy else sum(each.nbytes for each in views)
            if copied_bytes:
                self._copies.await_room(copied_bytes)
                # After a failure, all members stop at a section that none can have reached.
                if work.is_completed() and (
                        part.number - taken > sections.COPIED_BYTES_MAX // copied_bytes):
                    return
            with torch.inference_mode(False), torch.no_grad():   # another thread changes it
                row = how.before(flat(views, copy))
            works = self._nccl.reduce_scatter(row, widths(part), how.native)
            wait = self._nccl.watch(works, row.device, limit_s)
            releases.append(self._copies.hold(copied_bytes))
            work.at_end(releases[-1])
            sums.put((row.split(list(widths(part)))[self._members.at], wait))

        def summed(part: Section, room: torch.Tensor | None = None) -> torch.Tensor:
            nonlocal taken
            if (begun := sums.get()) is None:
                raise RuntimeError("the sum inside this site could not begin")
            own, wait = begun
            del begun
            wait()
            own = kept_for_stream(own) if is_coded else on_host(own, room)
            taken += 1
            releases[part.number]()
            return own

        with locks.lock():      # a signal handler's call could wait for the sections below
            begin(parts[0])
            self._calls.start(call, work, limit_s, lambda turn: job(turn, summed))
            try:
                for part in parts[1:]:
                    begin(part)
            finally:
                self._is_torn = len(releases) < len(parts)
                sums.put(None)
        return work
