"""Carries out each collective as a sum, a move or a barrier.

It runs inside each site, between the sites, and back.
"""
from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist

from ..observers import OBSERVERS, Codec, Route, Treatment, Vote
from ..running.calls import Call, Calls, Turn
from ..running.tensors import host_like, is_flat, overlap, plain, read, refuse_capture, spans, write
from ..running.work import Work
from ..sums import device_sum, sections, sliced, slices
from ..sums.reductions import Reduction
from ..sums.sections import Section
from ..sums.site_sums import SiteSums, Summed
from ..transport import all_reduce
from ..transport.between import PACKED_BYTES_MAX
from ..transport.inside import Inside
from ..transport.members import Members
from ..transport.parcels import EVERYONE, Parcels, as_bytes, as_type, joined, pack, unpack
from . import kept

Tensors = Sequence[torch.Tensor]


def sized(tensors: Tensors) -> str:
    """Describes the size and the type of tensors, for the name of a call."""
    if len(tensors) == 1:
        return f"{tensors[0].numel()} x {tensors[0].dtype}"
    if len({tensor.dtype for tensor in tensors}) != 1:
        raise RuntimeError("viaduct: the tensors of one collective must all have the same type")
    counts = [tensor.numel() for tensor in tensors]
    text = f"{sum(counts)} x {tensors[0].dtype}"
    if len(set(counts)) == 1:
        return text
    return f"{text} in unequal parts ({hashlib.sha256(repr(counts).encode()).hexdigest()[:8]})"


def _all_reduce_at_first(turn: Turn, row: torch.Tensor, how: Reduction,
                         codec: Codec | None) -> torch.Tensor:
    """Adds up a small row over the sites. The first member's has the site's sum."""
    if codec and not row.is_cpu:
        device_sum.all_reduce(turn, row, how.combine, codec)
    else:
        turn.at_first(lambda: all_reduce.at_once(turn.between, row, how.combine, codec), None)
        turn.inside.spread(row)
    return how.after(row)


class Collectives:
    def __init__(self, members: Members, calls: Calls, sums: SiteSums, inside: Inside) -> None:
        """Prepares the collectives of one group. All members at this site meet in `inside`."""
        self._members, self._calls, self._sums = members, calls, sums
        self._sliced, self._carriers = sliced.Sliced(members, inside), slices.Carriers(members)
        self._kept = kept.Kept(members, calls)

    def close(self) -> None:
        self._sliced.close()

    def _report(self, name: str, size_bytes: int, treatment: Treatment | None = None) -> None:
        for observer in OBSERVERS:
            observer.crosses(self._members.ranks, name.split()[0], size_bytes, treatment)

    def _treatment(self, tensors: Tensors) -> Treatment | None:
        for observer in OBSERVERS if len(tensors) == 1 else ():
            if treatment := observer.treat(self._members.ranks, tensors[0]):
                return treatment
        return None

    def _route(self, call: str, tensor: torch.Tensor | None) -> Route:
        for observer in OBSERVERS:
            if route := observer.route(self._members.ranks, call, tensor):
                return route
        return Route()

    def _sum_inside(self, name: str, tensors: Tensors, work: Work, op: Any, limit_s: float,
                    scales: bool) -> Work:
        members = self._members
        how = Reduction(op, tensors[0], len(members.here))
        call = Call(f"{name} with {how.name} of {sized(tensors)}{kept.INSIDE}", tensors, tensors,
                    crosses=False)
        factor = len(members) / len(members.here) if scales and how.adds else 1
        return self._sums.start_local(call, work, how, 1 if how.name == "AVG" else factor, limit_s)

    def average_bucket(self, bucket: torch.Tensor, is_last: bool, limit_s: float) -> Any:
        mean = self._sums.average_bucket(bucket, is_last, limit_s)
        if mean is not None:
            self._treatment([bucket])       # observers count the sums, as at a site of CPUs
        return mean

    def all_reduce(self, given: Tensors, op: Any, limit_s: float) -> Work:
        members, tensors = self._members, [plain(each) for each in given]
        treatment = self._treatment(given)
        codec, stays = treatment or Treatment()
        route = Route(stays) if treatment else self._route("all_reduce", tensors[0])
        if route.stays:
            return self._sum_inside("all_reduce", tensors, Work(given), op, limit_s,
                                    scales=not treatment or tensors[0].is_floating_point())
        how, way = Reduction(op, tensors[0], len(members)), f" as {codec.name}" if codec else ""
        call = Call(f"all_reduce with {how.name} of {sized(tensors)}{way}", tensors, tensors,
                    vote=route.vote)
        elements = sum(map(torch.Tensor.numel, tensors))
        size_bytes = elements * tensors[0].element_size()
        self._report(call.name, size_bytes, treatment)
        if slices.is_large(size_bytes):
            return self._all_reduce_in_slices(call, Work(given), how, codec, limit_s)

        def job(turn: Turn, summed: Summed) -> None:
            row = summed(sections.WHOLE)
            if not turn.inside.is_first:
                row = host_like(tensors[0], elements) if row.is_cpu else row.new_empty(elements)
            if (total := _all_reduce_at_first(turn, row, how, codec)) is not tensors[0]:
                write(tensors, as_bytes(total), "the group")
        return self._sums.start(call, Work(given), how, limit_s, [sections.WHOLE],
                                lambda _: slices.at_first(members, elements), job,
                                is_coded=bool(codec and elements))

    def _all_reduce_in_slices(self, call: Call, work: Work, how: Reduction, codec: Codec | None,
                              limit_s: float) -> Work:
        parts = sections.divide(sum(each.nbytes for each in call.reads))
        plans = {part: slices.evenly(self._members, sum(map(part.elements, call.reads)))
                 for part in parts}

        def job(turn: Turn, summed: Summed) -> None:
            sliced.run(turn, parts, lambda part: self._sliced.all_reduce(
                turn, part, plans[part], summed, part.of(call.writes), how,
                codec.after(part.first(call.reads[0])) if codec else None))
        return self._sums.start(call, work, how, limit_s, parts, lambda part: plans[part].widths,
                                job, is_coded=codec is not None)

    def _plans(self, by_owner: Mapping[int, torch.Tensor]) -> dict[Section, slices.Plan]:
        """Divides a large call that has a tensor for each member into sections and slices."""
        return {part: self._carriers.plan({owner: part.elements(each)
                                           for owner, each in by_owner.items()})
                for part in sections.divide(sum(each.nbytes for each in by_owner.values()))}

    def reduce(self, tensor: torch.Tensor, root: int, op: Any, limit_s: float) -> Work:
        name, own = f"reduce to {root}", plain(tensor)
        route = self._route("reduce", own)
        if route.stays:
            return self._sum_inside(name, [own if root == self._members.own else own.clone()],
                                    Work([tensor]), op, limit_s, scales=True)
        return self.reduce_scatter(name, {root: tensor}, tensor, op, limit_s, route.vote)

    def reduce_scatter(self, name: str, inputs: Mapping[int, torch.Tensor], output: torch.Tensor,
                       op: Any, limit_s: float, vote: Vote | None = None) -> Work:
        """Starts a sum whose parts go to different members.

        inputs: by the member that gets their sum into `output`.
        """
        members, target = self._members, plain(output)
        parts = {member: plain(tensor) for member, tensor in inputs.items()}
        if parts.get(members.own, target).nbytes != target.nbytes:
            raise RuntimeError(f"viaduct: {name}: input and output differ in size or type")
        how = Reduction(op, target, len(members))
        reads = list(parts.values())
        call = Call(f"{name} with {how.name} of {sized(reads)}", reads, [target], vote=vote)
        near = [member for member in members.here if member in parts]
        near_bytes = sum(parts[member].nbytes for member in near)
        size_bytes, counts = sum(each.nbytes for each in reads), [each.numel() for each in reads]
        self._report(name, max(size_bytes - near_bytes, near_bytes))
        if slices.is_large(size_bytes):
            return self._reduce_scatter_in_slices(call, parts, Work([output]), how, limit_s)

        def cross(turn: Turn, row: torch.Tensor) -> Parcels:
            of = dict(zip(parts, row.split(counts)))
            by_site = [joined([of[member] for member in there if member in of] or [row[:0]])
                       for there in members.by_site]
            total = how.after(turn.between.reduce_scatter(by_site, how.combine))
            shares = total.split([of[member].numel() for member in near])
            return {(0, member): as_bytes(share) for member, share in zip(near, shares)}

        def job(turn: Turn, summed: Summed) -> None:
            row = summed(sections.WHOLE)
            shares: Parcels = turn.at_first(lambda: cross(turn, row), {})
            for data in turn.inside.hand_out(shares).values():
                write([target], data, "the group")
        return self._sums.start(call, Work([output]), how, limit_s, [sections.WHOLE],
                                lambda _: slices.at_first(members, sum(counts)), job, copy=True)

    def _reduce_scatter_in_slices(self, call: Call, inputs: Mapping[int, torch.Tensor], work: Work,
                                  how: Reduction, limit_s: float) -> Work:
        plans = self._plans(inputs)
        call = call._replace(reads=[inputs[owner] for owner in self._carriers.in_row(inputs)])

        def job(turn: Turn, summed: Summed) -> None:
            sliced.run(turn, list(plans), lambda part: self._sliced.reduce_scatter(
                turn, part, plans[part], summed(part), part.of(call.writes), how))
        return self._sums.start(call, work, how, limit_s, list(plans),
                                lambda part: plans[part].widths, job, copy=True)

    def all_gather(self, outputs: Mapping[int, torch.Tensor], own: torch.Tensor, result: Tensors,
                   limit_s: float) -> Work:
        members, name = self._members, f"all_gather into {sized(list(outputs.values()))}"
        size_bytes = sum(each.nbytes for each in outputs.values())
        route = self._route("all_gather", plain(own))
        if route.stays:
            return self._kept.gather(name, own, outputs, Work(result), limit_s, route)
        if not slices.is_large(size_bytes):
            return self.move(name, {EVERYONE: own}, outputs, result, limit_s, vote=route.vote)
        if own.nbytes != outputs[members.own].nbytes:
            raise RuntimeError("viaduct: all_gather: input and output differ in size")
        plans = self._plans(outputs)
        call = Call(name, [plain(own)],
                    [plain(outputs[owner]) for owner in self._carriers.in_row(outputs)],
                    vote=route.vote)
        self._report(name, max(own.nbytes,
                               size_bytes - sum(outputs[each].nbytes for each in members.here)))
        return self._calls.start(call, Work(result), limit_s, lambda turn: sliced.run(
            turn, list(plans), lambda part: self._sliced.all_gather(
                turn, part, plans[part], part.of(call.reads), part.of(call.writes))))

    def gather(self, outputs: Mapping[int, torch.Tensor], own: torch.Tensor, root: int,
               limit_s: float) -> Work:
        name, result = f"gather to {root} of {sized([own])}", list(outputs.values())
        route = self._route("gather", plain(own))
        if route.stays:
            return self._kept.gather(name, own, outputs, Work(result), limit_s, route)
        return self.move(name, {root: own}, outputs, result, limit_s,
                         own.nbytes * len(self._members), route.vote)

    def broadcast(self, tensor: torch.Tensor, root: int, limit_s: float) -> Work:
        name = f"broadcast from {root} of {sized([tensor])}"
        route = self._route("broadcast", plain(tensor))
        if route.is_void:
            (work := Work([tensor])).finish()
            return work
        if route.stays:
            return self._kept.broadcast(name, tensor, root, limit_s)
        ends = ({EVERYONE: tensor}, {}) if root == self._members.own else ({}, {root: tensor})
        return self.move(name, *ends, [tensor], limit_s, tensor.nbytes, route.vote)

    def _carry(self, turn: Turn, given: Mapping[int, torch.Tensor],
               expected_bytes: int = 0, targets: Mapping[int, torch.Tensor] | None = None
               ) -> dict[int, torch.Tensor]:
        """Sends the bytes given for each receiver, and returns those that arrive, by sender.

        targets: flat tensors on the host, by sender, into which those bytes may arrive.
        """
        own = self._members.own
        site = turn.inside.collect({(own, to): data for to, data in given.items()})
        places = {(sender, to): read([target]) for sender, target in (targets or {}).items()
                  for to in (own, EVERYONE)}
        return turn.inside.hand_out(
            turn.at_first(lambda: turn.between.move(site, expected_bytes, places), {}))

    def move(self, name: str, inputs: Mapping[int, torch.Tensor],
             outputs: Mapping[int, torch.Tensor], result: Tensors, limit_s: float,
             total_bytes: int = 0, vote: Vote | None = None) -> Work:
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
        # An output that is also an input must stay until this site's members have their parts.
        direct = {sender: each for sender, each in takes.items()
                  if each.nbytes > PACKED_BYTES_MAX and each.is_cpu and is_flat([each])}
        if direct and overlap(spans(direct.values()), spans(gives.values())):
            direct = {}

        def job(turn: Turn) -> None:
            for part in sections.divide(total_bytes):
                turn.between.enter_section(part.number)
                arrived = self._carry(
                    turn, {to: read(part.of([each])) for to, each in gives.items()}, in_bytes,
                    {sender: part.of([each])[0] for sender, each in direct.items()})
                # The own part is still in the input, which the others may overwrite.
                for sender in sorted(takes, key=lambda sender: sender != members.own):
                    write(part.of([takes[sender]]), arrived[sender], members.describe(sender))
                del arrived
        call = Call(name, list(gives.values()), list(takes.values()), vote=vote)
        return self._calls.start(call, Work(result), limit_s, job)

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
        route = self._route("barrier", None)
        if route.stays:
            return self._kept.barrier(limit_s)
        self._report("barrier", 0)
        return self._calls.start(Call("barrier", fence=True, vote=route.vote), Work([]), limit_s,
                                 lambda turn: turn.at_first(turn.between.agree, None))
