"""Carries out each collective as a sum, a move or a barrier.

It runs inside each site, between the sites, and back.
"""
from __future__ import annotations

import hashlib
import os
import queue
from collections.abc import Mapping, Sequence
from typing import Any, Callable, NamedTuple

import torch
import torch.distributed as dist

from . import device_sum, sections
from .calls import Call, Calls, Turn
from .line import Late
from .members import Members
from .observers import OBSERVERS, Treatment
from .parcels import EVERYONE, Parcels, as_bytes, as_type, joined, pack, unpack
from .reductions import Reduction
from .sections import Section
from .tensors import (
    flat,
    host_like,
    is_flat,
    is_on_device,
    on_host,
    plain,
    read,
    refuse_capture,
    wait_elsewhere,
    write,
)
from .watchdog import Alarm
from .work import Work

Tensors = Sequence[torch.Tensor]


def sized(tensors: Tensors) -> str:
    """Describes the size and the type of tensors, for the name of a call."""
    if len({tensor.dtype for tensor in tensors}) != 1:
        raise RuntimeError("viaduct: the tensors of one collective must all have the same type")
    counts = [tensor.numel() for tensor in tensors]
    text = f"{sum(counts)} x {tensors[0].dtype}"
    if len(set(counts)) == 1:
        return text
    return f"{text} in unequal parts ({hashlib.sha256(repr(counts).encode()).hexdigest()[:8]})"


class SiteSum(NamedTuple):
    """Provides the sum over a site's members.

    After add_up() of a part of row(), the first member has that sum on the host. Of a call that
    stays inside the site, all members have it, and it may be on their devices. With a codec it may
    be on the device too.
    """

    row: Callable[[Turn], torch.Tensor]
    add_up: Callable[[Turn, torch.Tensor], None]


def _host_sum(call: Call, views: Tensors, how: Reduction, copy: bool) -> SiteSum:
    def add_up(turn: Turn, values: torch.Tensor) -> None:
        turn.inside.reduce(values, how.combine)
        if not call.crosses:
            turn.inside.spread(values)
    return SiteSum(lambda turn: on_host(how.before(flat(views, copy))), add_up)


class Collectives:
    def __init__(self, members: Members, calls: Calls, native: Any) -> None:
        """Prepares the collectives of one group.

        native: PyTorch's own group of the members at this site, with the program's backend.
        """
        self._members, self._calls, self._native = members, calls, native
        self._copies = sections.Copies()
        self._is_torn = False       # the members here may have called NCCL unequally often

    def _report(self, name: str, size_bytes: int, treatment: Treatment | None = None) -> None:
        for observer in OBSERVERS:
            observer.crosses(self._members.ranks, name.split()[0], size_bytes, treatment)

    def _sum(self, call: Call, work: Work, how: Reduction, limit_s: float,
             job: Callable[[Turn, Section, SiteSum], None], copy: bool = False,
             is_coded: bool = False) -> Work:
        """Starts a sum of call.reads, whose thread does the job for each section.

        This thread calls NCCL for all sections. If their copies lack room, it waits for the link.
        """
        parts = sections.divide(
            sum(each.nbytes for each in call.reads) if call.crosses and not is_coded else 0)
        if not is_on_device(call.reads[0]) or self._calls.is_in_callback():
            return self._start(call, work, limit_s, parts, lambda turn, part: job(
                turn, part, _host_sum(call, part.of(call.reads), how, copy)))
        if self._is_torn:
            raise dist.DistBackendError("viaduct: an earlier sum of this group has failed halfway")
        for earlier in self._calls.before(call):
            earlier.settle()
        sums: queue.SimpleQueue[SiteSum | None] = queue.SimpleQueue()
        releases: list[Callable[[], None]] = []

        def begin(part: Section) -> None:
            views = part.of(call.reads)
            copied_bytes = 0 if is_flat(views) and not copy else sum(each.nbytes for each in views)
            if copied_bytes:
                self._copies.await_room(copied_bytes)
            if work.is_completed():     # it has failed
                return
            site_sum = self._native_sum(call, views, how, limit_s, copy, is_coded)
            releases.append(self._copies.hold(copied_bytes))
            work.at_end(releases[-1])
            sums.put(site_sum)

        def finish(turn: Turn, part: Section) -> None:
            if (site_sum := sums.get()) is None:
                raise RuntimeError("the sum inside this site could not begin")
            job(turn, part, site_sum)
            del site_sum
            releases[part.number]()

        begin(parts[0])
        self._start(call, work, limit_s, parts, finish)
        try:
            for part in parts[1:]:
                begin(part)
        finally:
            self._is_torn = len(releases) < len(parts)
            sums.put(None)
        return work

    def _start(self, call: Call, work: Work, limit_s: float, parts: Sequence[Section],
               job: Callable[[Turn, Section], None]) -> Work:
        def each_section(turn: Turn) -> None:
            for part in parts:
                turn.between.enter_section(part.number)
                job(turn, part)
        return self._calls.start(call, work, limit_s, each_section)

    def _native_sum(self, call: Call, views: Tensors, how: Reduction, limit_s: float, copy: bool,
                    is_coded: bool) -> SiteSum:
        """Begins the site's sum on its GPUs.

        This is the only call of NCCL: in the program's thread, and so in the program's order.
        """
        with torch.inference_mode(False), torch.no_grad():   # another thread changes it
            summed = how.before(flat(views, copy))
        if len(self._members.here) > 1:
            options: Any = dist.ReduceOptions() if call.crosses else dist.AllreduceOptions()
            options.reduceOp = how.native
            start = self._native.reduce if call.crosses else self._native.allreduce
            wait = self._watch(start([summed], options), summed.device, limit_s)
        else:
            wait = wait_elsewhere(None, summed.device)

        def row(turn: Turn) -> torch.Tensor:
            wait()
            if not call.crosses or (is_coded and len(summed)):
                return summed
            return host_like(summed).copy_(summed) if turn.inside.is_first else host_like(summed)
        return SiteSum(row, lambda turn, values: None)

    def _watch(self, work: Any, device: torch.device, limit_s: float) -> Callable[[], None]:
        """Returns the wait for a call of NCCL. An alarm replaces NCCL's, which cannot pause."""
        # Where PyTorch cannot abort a group, the process ends, as under NCCL's watchdog.
        alarm = Alarm(limit_s, getattr(self._native, "abort", os.abort), work.is_completed)
        wait = wait_elsewhere(work, device)

        def checked() -> None:
            wait()
            if alarm.cancel():
                raise Late(f"Timed out after {limit_s:g} s, waiting for the sum inside this site")
        return checked

    def _treatment(self, tensors: Tensors) -> Treatment | None:
        asked = (observer.treat(self._members.ranks, tensors[0]) for observer in OBSERVERS)
        return next(filter(None, asked), None) if len(tensors) == 1 else None

    def all_reduce(self, given: Tensors, op: Any, limit_s: float) -> Work:
        members, tensors = self._members, [plain(each) for each in given]
        treatment = self._treatment(given)
        codec, stays = treatment or Treatment()
        how = Reduction(op, tensors[0], len(members.here if stays else members))
        way = " inside the site" if stays else f" as {codec.name}" if codec else ""
        call = Call(f"all_reduce with {how.name} of {sized(tensors)}{way}", tensors, tensors,
                    crosses=not stays)
        if not stays:
            self._report(call.name, sum(each.nbytes for each in tensors), treatment)

        def job(turn: Turn, part: Section, site_sum: SiteSum) -> None:
            row = site_sum.row(turn)
            if stays:
                site_sum.add_up(turn, row)
                how.after(row)
            elif codec and not row.is_cpu:
                device_sum.all_reduce(turn, row, how.combine, codec)
                how.after(row)
            else:
                stretches = turn.between.all_reduce(row, how.combine, codec)
                for stretch in stretches:
                    site_sum.add_up(turn, stretch.values)
                    turn.at_first(stretch.send, None)
                for stretch in stretches:
                    turn.at_first(stretch.finish, None)
                    how.after(turn.inside.spread(stretch.values))
            if stays and how.adds and how.name != "AVG" and row.is_floating_point():
                row.mul_(len(members) / len(members.here))
            write(part.of(tensors), as_bytes(row), "the group")
        return self._sum(call, Work(given), how, limit_s, job, is_coded=codec is not None)

    def reduce_scatter(self, name: str, inputs: Mapping[int, torch.Tensor], output: torch.Tensor,
                       op: Any, limit_s: float) -> Work:
        """Starts a sum whose parts go to different members.

        inputs: by the member that gets their sum into `output`.
        """
        members, target = self._members, plain(output)
        parts = {member: plain(tensor) for member, tensor in inputs.items()}
        if parts.get(members.own, target).nbytes != target.nbytes:
            raise RuntimeError(f"viaduct: {name}: input and output differ in size or type")
        how = Reduction(op, target, len(members))
        reads = list(parts.values())
        call = Call(f"{name} with {how.name} of {sized(reads)}", reads, [target])
        near = [member for member in members.here if member in parts]
        near_bytes = sum(parts[member].nbytes for member in near)
        self._report(name, max(sum(each.nbytes for each in reads) - near_bytes, near_bytes))

        def cross(turn: Turn, part: Section, row: torch.Tensor) -> Parcels:
            of = dict(zip(parts, row.split([part.elements(each) for each in reads])))
            by_site = [joined([of[member] for member in there if member in of] or [row[:0]])
                       for there in members.by_site]
            total = how.after(turn.between.reduce_scatter(by_site, how.combine))
            shares = total.split([of[member].numel() for member in near])
            return {(0, member): as_bytes(share) for member, share in zip(near, shares)}

        def job(turn: Turn, part: Section, site_sum: SiteSum) -> None:
            row = site_sum.row(turn)
            site_sum.add_up(turn, row)
            shares: Parcels = turn.at_first(lambda: cross(turn, part, row), {})
            for data in turn.inside.hand_out(shares).values():
                write(part.of([target]), data, "the group")
        return self._sum(call, Work([output]), how, limit_s, job, copy=True)

    def _carry(self, turn: Turn, given: Mapping[int, torch.Tensor],
               expected_bytes: int = 0) -> dict[int, torch.Tensor]:
        """Sends the bytes given for each receiver, and returns those that arrive, by sender."""
        site = turn.inside.collect({(self._members.own, to): data for to, data in given.items()})
        return turn.inside.hand_out(
            turn.at_first(lambda: turn.between.move(site, expected_bytes), {}))

    def move(self, name: str, inputs: Mapping[int, torch.Tensor],
             outputs: Mapping[int, torch.Tensor], result: Tensors, limit_s: float,
             total_bytes: int = 0) -> Work:
        """Starts a call that moves tensors between members.

        inputs: by receiver, or for EVERYONE. outputs: by sender.
        total_bytes: of all members' inputs, if each member knows that number.
        """
        members = self._members
        gives = {to: plain(tensor) for to, tensor in inputs.items()}
        takes = {sender: plain(tensor) for sender, tensor in outputs.items()}
        out_bytes, in_bytes = (sum(tensor.nbytes for member, tensor in each.items()
                                   if members.site_of.get(member) != members.site)
                               for each in (gives, takes))
        self._report(name, max(out_bytes, in_bytes))

        def job(turn: Turn, part: Section) -> None:
            arrived = self._carry(turn, {to: read(part.of([each])) for to, each in gives.items()},
                                  in_bytes)
            # The own part is still in the input, which the others may overwrite.
            for sender in sorted(takes, key=lambda sender: sender != members.own):
                write(part.of([takes[sender]]), arrived[sender], members.describe(sender))
        call = Call(name, list(gives.values()), list(takes.values()))
        return self._start(call, Work(result), limit_s, sections.divide(total_bytes), job)

    def all_reduce_sparse(self, tensor: torch.Tensor, op: Any, limit_s: float) -> Work:
        if op != dist.ReduceOp.SUM:
            raise RuntimeError("viaduct: all_reduce of sparse tensors only works with ReduceOp.SUM")
        refuse_capture(tensor.device)
        own, dims = tensor.detach().coalesce(), tensor.sparse_dim()
        name = f"all_reduce of a sparse {list(own.shape)} x {own.dtype} with {dims} indices"
        self._report(name, own.values().nbytes + own.indices().nbytes)

        def addend(packed: torch.Tensor) -> torch.Tensor:
            indices, values = unpack(packed).values()
            count = indices.numel() // (8 * dims)
            return torch.sparse_coo_tensor(
                as_type(indices, torch.int64).view(dims, count),
                as_type(values, own.dtype).view(count, *own.shape[dims:]), own.shape,
                check_invariants=True)

        def job(turn: Turn) -> None:
            packed = pack({(0, 0): read([own.indices()]), (0, 1): read([own.values()])})
            arrived = self._carry(turn, {EVERYONE: packed})
            first, *others = (addend(arrived[member]) for member in sorted(arrived))
            tensor.copy_(sum(others, first).coalesce().to(tensor.device))
        return self._calls.start(Call(name, [own.values()]), Work([tensor]), limit_s, job)

    def barrier(self, limit_s: float) -> Work:
        self._report("barrier", 0)
        return self._calls.start(Call("barrier", fence=True), Work([]), limit_s,
                                 lambda turn: turn.at_first(turn.between.agree, None))
