"""Carries out a gather, a broadcast or a barrier of the program among one site's members alone."""
from __future__ import annotations

import itertools
from collections.abc import Mapping

import torch

from ..observers import Route
from ..running.calls import Call, Calls, Turn
from ..running.tensors import plain, read, write
from ..running.work import Work
from ..transport.members import Members
from ..transport.parcels import EVERYONE, as_bytes, as_type

INSIDE = " inside the site"     # ends the name of such a call, so it matches no call that crosses


class Kept:
    def __init__(self, members: Members, calls: Calls) -> None:
        self._members, self._calls = members, calls
        self._absent = [member for site in members.other_sites for member in members.by_site[site]]

    def _share(self, turn: Turn, own: torch.Tensor | None) -> dict[int, torch.Tensor]:
        """Returns the bytes of each member here that has given any."""
        given = {} if own is None else {(self._members.own, EVERYONE): read([own])}
        return turn.inside.hand_out(turn.inside.collect(given))

    def gather(self, name: str, given: torch.Tensor, outputs: Mapping[int, torch.Tensor],
               work: Work, limit_s: float, route: Route) -> Work:
        """Starts a gather that fills the places of the other sites from the values of this one."""
        members, own = self._members, plain(given)
        takes = {sender: plain(tensor) for sender, tensor in outputs.items()}

        def job(turn: Turn) -> None:
            arrived = self._share(turn, own)
            rows = [arrived[member] for member in members.here]
            if route.fill:
                values = torch.stack([as_type(row, own.dtype) for row in rows])
                rows = [as_bytes(row) for row in route.fill(values, len(self._absent))]
            # Copies, because the input may be the place of another member.
            arrived = {sender: row.clone() for sender, row in (
                *arrived.items(), *zip(self._absent, itertools.cycle(rows)))}
            for sender, tensor in takes.items():
                write([tensor], arrived[sender], members.describe(sender))
        return self._calls.start(Call(name + INSIDE, [own], list(takes.values()), crosses=False),
                                 work, limit_s, job)

    def broadcast(self, name: str, given: torch.Tensor, root: int, limit_s: float) -> Work:
        """Starts a broadcast, in which the first member stands in for a root at another site."""
        members, tensor = self._members, plain(given)
        sender = root if root in members.here else members.here[0]

        def job(turn: Turn) -> None:
            arrived = self._share(turn, tensor if sender == members.own else None)
            write([tensor], arrived[sender], members.describe(sender))
        return self._calls.start(Call(name + INSIDE, [tensor], [tensor], crosses=False),
                                 Work([given]), limit_s, job)

    def barrier(self, limit_s: float) -> Work:
        return self._calls.start(Call("barrier" + INSIDE, crosses=False, fence=True), Work([]),
                                 limit_s, lambda turn: None)
