"""Carries out the sections of a large call, of which each member exchanges a slice.

Several sections are under way at once, so the link carries one while the site gathers another.
"""
from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Callable, NamedTuple

import torch

from ..observers import Codec
from ..running.calls import Turn
from ..running.tensors import copy, flat, host_like, write
from ..transport import all_reduce
from ..transport.between import Stretch
from ..transport.inside import Inside
from ..transport.members import Members
from ..transport.parcels import as_bytes
from . import device_sum
from .node import Node
from .reductions import Reduction
from .sections import Section
from .site_sums import Summed
from .slices import Lane, Plan

SECTIONS_AT_ONCE = 3        # they fill 100 Gbit/s for 60 ms
Views = Sequence[torch.Tensor]


class Steps(NamedTuple):
    """Holds what remains to do for a section whose slice is ready to leave."""

    send: Callable[[], None]
    receive: Callable[[], None]
    deliver: Callable[[], None]     # once all members here have received


def run(turn: Turn, parts: Sequence[Section], prepare: Callable[[Section], Steps]) -> None:
    """Takes all sections through their steps, in which the site's members keep pace."""
    under_way: deque[Steps] = deque()

    def depart() -> None:
        under_way[-1].send()
        if len(under_way) == min(SECTIONS_AT_ONCE, len(parts)):     # before anyone receives
            turn.between.agree()

    for part in parts:
        under_way.append(prepare(part))
        turn.at_each(depart)
        while len(under_way) > (0 if part is parts[-1] else SECTIONS_AT_ONCE - 1):
            turn.at_each(under_way[0].receive)
            under_way.popleft().deliver()


def _over_lanes(turn: Turn, part: Section, plan: Plan, own: torch.Tensor,
                make: Callable[[Lane, torch.Tensor], Iterable[Stretch]]
                ) -> tuple[Callable[[], None], Callable[[], None]]:
    """Returns how to send, and how to finish, the stretches of all lanes of a member's slice."""
    stretches: dict[int, list[Stretch]] = {}

    def enter(lane: Lane) -> None:
        turn.between.enter_slice(f"{part.number}.{lane.name}", lane.peers)

    def send() -> None:
        for lane in plan.lanes:
            enter(lane)
            stretches[lane.name] = list(make(lane, _of_lane(own, plan, lane)))
            for stretch in stretches[lane.name]:
                stretch.send()

    def finish() -> None:
        for lane in plan.lanes:
            enter(lane)
            for stretch in stretches.pop(lane.name):
                stretch.finish()
    return send, finish


def _of_lane(own: torch.Tensor, plan: Plan, lane: Lane) -> torch.Tensor:
    return own.narrow(0, lane.begin - plan.lanes[0].begin, lane.end - lane.begin)


class Sliced:
    """Prepares one section of each kind of large call. `own` is a slice of the site's sum."""

    def __init__(self, members: Members, inside: Inside) -> None:
        self._members = members
        self._node = Node(inside) if len(members.here) > 1 else None

    def close(self) -> None:
        if self._node:
            self._node.close()

    def _gather(self, turn: Turn, plan: Plan, targets: Views,
                alone: Callable[[], torch.Tensor]) -> tuple[torch.Tensor, Callable[[], None]]:
        """Returns the place for this member's slice, and what writes all slices to `targets`.

        alone: gives that place if the site has no other member.
        """
        node, elements = self._node, sum(plan.widths)
        if node is None:
            row = alone()
            return row, lambda: write(targets, as_bytes(row), "the group")
        room = node.take(turn.inside, elements * targets[0].element_size())
        row = room.row(elements, targets[0])
        slices = row.split(list(plan.widths))

        def deliver() -> None:
            node.complete(turn.inside, slices)
            try:
                write(targets, as_bytes(row), "the group")
            finally:
                node.give_back(turn.inside, room)
        return slices[turn.inside.at], deliver

    def all_reduce(self, turn: Turn, part: Section, plan: Plan, summed: Summed, targets: Views,
                   how: Reduction, codec: Codec | None) -> Steps:
        place, deliver = self._gather(turn, plan, targets, lambda: summed(part))
        own = summed(part, place) if self._node else place

        def make(lane: Lane, values: torch.Tensor) -> list[Stretch]:
            its_codec = codec.after(lane.begin) if codec else None
            if its_codec and not values.is_cpu:
                return device_sum.stretches(turn.between, values, how.combine, its_codec)
            return all_reduce.stretches(turn.between, values, how.combine, its_codec)
        send, finish = _over_lanes(turn, part, plan, own, make)

        def receive() -> None:
            finish()
            copy(place, how.after(own))
        return Steps(send, receive, deliver)

    def reduce_scatter(self, turn: Turn, part: Section, plan: Plan, own: torch.Tensor,
                       targets: Views, how: Reduction) -> Steps:
        members = self._members

        def deliver() -> None:
            for lane in plan.lanes:
                if lane.name == members.own:
                    write(targets, as_bytes(how.after(_of_lane(own, plan, lane))), "the group")
        return Steps(*_over_lanes(turn, part, plan, own, lambda lane, values: [
            turn.between.reduce(members.site_of[lane.name], values, how.combine)]), deliver)

    def all_gather(self, turn: Turn, part: Section, plan: Plan, given: Views,
                   targets: Views) -> Steps:
        members = self._members
        own, deliver = self._gather(turn, plan, targets,
                                    lambda: host_like(targets[0], sum(plan.widths)))
        for lane in plan.lanes:
            if lane.name == members.own:
                copy(_of_lane(own, plan, lane), flat(given))
        return Steps(*_over_lanes(turn, part, plan, own, lambda lane, values: [
            turn.between.broadcast(members.site_of[lane.name], values)]), deliver)
