"""Every collective is a sum, a move or a barrier: inside each site, between sites, and back."""
from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping, Sequence
from typing import Any, Callable, NamedTuple

import torch
import torch.distributed as dist

from . import device_sum
from .calls import Call, Calls, Turn
from .line import Late
from .members import Members
from .observers import OBSERVERS, Treatment
from .parcels import EVERYONE, Parcels, as_bytes, as_type, joined, pack, unpack
from .reductions import Reduction
from .tensors import flat, host_like, is_on_device, on_host, plain, read, wait_elsewhere, write
from .watchdog import Alarm
from .work import Work

Tensors = Sequence[torch.Tensor]


def sized(tensors: Tensors) -> str:
    """For the name of a call."""
    if len({tensor.dtype for tensor in tensors}) != 1:
        raise RuntimeError("viaduct: the tensors of one collective must all have the same type")
    counts = [tensor.numel() for tensor in tensors]
    text = f"{sum(counts)} x {tensors[0].dtype}"
    if len(set(counts)) == 1:
        return text
    return f"{text} in unequal parts ({hashlib.sha256(repr(counts).encode()).hexdigest()[:8]})"


class SiteSum(NamedTuple):
    """After add_up() of a part of row(), the first member has that sum on the host.

    Of a call that stays inside the site, all members have it, and it may be on their devices.
    With a codec it may be on the device too.
    """

    row: Callable[[Turn], torch.Tensor]
    add_up: Callable[[Turn, torch.Tensor], None]


class Collectives:
    def __init__(self, members: Members, calls: Calls, native: Any) -> None:
        """native: PyTorch's own group of the members at this site, with the program's backend."""
        self._members, self._calls, self._native = members, calls, native

    def _report(self, name: str, size_bytes: int, treatment: Treatment | None = None) -> None:
        for observer in OBSERVERS:
            observer.crosses(self._members.ranks, name.split()[0], size_bytes, treatment)

    def _site_sum(self, call: Call, how: Reduction, limit_s: float, copy: bool,
                  is_coded: bool = False) -> SiteSum:
        """Of call.reads."""
        if is_on_device(call.reads[0]) and not self._calls.is_in_callback():
            return self._native_sum(call, how, limit_s, copy, is_coded)

        def add_up(turn: Turn, values: torch.Tensor) -> None:
            turn.inside.reduce(values, how.combine)
            if not call.crosses:
                turn.inside.spread(values)
        return SiteSum(lambda turn: on_host(how.before(flat(call.reads, copy))), add_up)

    def _native_sum(self, call: Call, how: Reduction, limit_s: float, copy: bool,
                    is_coded: bool) -> SiteSum:
        """The only call of NCCL: in the program's order, and before anything waits for the link."""
        for work in self._calls.before(call):
            work.settle()
        with torch.inference_mode(False), torch.no_grad():   # another thread changes it
            summed = how.before(flat(call.reads, copy))
        wait: Callable[[], None] | None = None
        if len(self._members.here) > 1:
            options: Any = dist.ReduceOptions() if call.crosses else dist.AllreduceOptions()
            options.reduceOp = how.native
            start = self._native.reduce if call.crosses else self._native.allreduce
            wait = self._watch(start([summed], options), summed.device, limit_s)

        def row(turn: Turn) -> torch.Tensor:
            if wait:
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
        site_sum = self._site_sum(call, how, limit_s, copy=False, is_coded=codec is not None)

        def job(turn: Turn) -> None:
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
            for tensor, part in zip(tensors, row.split([each.numel() for each in tensors])):
                write(tensor, as_bytes(part), "the group")
        return self._calls.start(call, Work(given), limit_s, job)

    def reduce_scatter(self, name: str, inputs: Mapping[int, torch.Tensor], output: torch.Tensor,
                       op: Any, limit_s: float) -> Work:
        """inputs: by the member that gets their sum into `output`."""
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
        site_sum = self._site_sum(call, how, limit_s, copy=True)

        def cross(turn: Turn, row: torch.Tensor) -> Parcels:
            of = dict(zip(parts, row.split([each.numel() for each in reads])))
            by_site = [joined([of[member] for member in there if member in of] or [row[:0]])
                       for there in members.by_site]
            total = how.after(turn.between.reduce_scatter(by_site, how.combine))
            shares = total.split([of[member].numel() for member in near])
            return {(0, member): as_bytes(share) for member, share in zip(near, shares)}

        def job(turn: Turn) -> None:
            row = site_sum.row(turn)
            site_sum.add_up(turn, row)
            for data in turn.inside.hand_out(turn.at_first(lambda: cross(turn, row), {})).values():
                write(target, data, "the group")
        return self._calls.start(call, Work([output]), limit_s, job)

    def _carry(self, turn: Turn, given: Mapping[int, torch.Tensor],
               expected_bytes: int = 0) -> dict[int, torch.Tensor]:
        """Bytes by receiver in, bytes by sender out."""
        site = turn.inside.collect({(self._members.own, to): data for to, data in given.items()})
        return turn.inside.hand_out(
            turn.at_first(lambda: turn.between.move(site, expected_bytes), {}))

    def move(self, name: str, inputs: Mapping[int, torch.Tensor],
             outputs: Mapping[int, torch.Tensor], result: Tensors, limit_s: float) -> Work:
        """inputs: by receiver, or for EVERYONE. outputs: by sender."""
        members = self._members
        gives = {to: plain(tensor) for to, tensor in inputs.items()}
        takes = {sender: plain(tensor) for sender, tensor in outputs.items()}
        out_bytes, in_bytes = (sum(tensor.nbytes for member, tensor in each.items()
                                   if members.site_of.get(member) != members.site)
                               for each in (gives, takes))
        self._report(name, max(out_bytes, in_bytes))

        def job(turn: Turn) -> None:
            arrived = self._carry(turn, {to: read(each) for to, each in gives.items()}, in_bytes)
            # The own part is still in the input, which the others may overwrite.
            for sender in sorted(takes, key=lambda sender: sender != members.own):
                write(takes[sender], arrived[sender], members.describe(sender))
        call = Call(name, list(gives.values()), list(takes.values()))
        return self._calls.start(call, Work(result), limit_s, job)

    def all_reduce_sparse(self, tensor: torch.Tensor, op: Any, limit_s: float) -> Work:
        if op != dist.ReduceOp.SUM:
            raise RuntimeError("viaduct: all_reduce of sparse tensors only works with ReduceOp.SUM")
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
            packed = pack({(0, 0): read(own.indices()), (0, 1): read(own.values())})
            arrived = self._carry(turn, {EVERYONE: packed})
            first, *others = (addend(arrived[member]) for member in sorted(arrived))
            tensor.copy_(sum(others, first).coalesce().to(tensor.device))
        return self._calls.start(Call(name, [own.values()]), Work([tensor]), limit_s, job)

    def barrier(self, limit_s: float) -> Work:
        self._report("barrier", 0)
        return self._calls.start(Call("barrier", fence=True), Work([]), limit_s,
                                 lambda turn: turn.at_first(turn.between.agree, None))
