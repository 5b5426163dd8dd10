"""Carries bytes of any size between the members of a group, through the parameter servers."""
from __future__ import annotations

from collections.abc import Sequence
from typing import Callable

import torch
import torch.distributed as dist

from ....common.messages.mail import ANYONE, COPY, MEASURE, URGENT_BYTES_MAX, Mail, Row, WorldLost
from ... import channel
from ..timeouts.limits import Limit, local_steps
from .members import Members
from .parcels import new_bytes

SLICE_S = 0.25      # an abort is noticed within this time
NEVER = Limit(None)


class Late(dist.DistBackendError):
    """Reports that another rank has not answered in time."""


def _check_unmoved(tensor: torch.Tensor, address: int | None) -> None:
    if tensor.data_ptr() != (address or 0):     # as after a wait() that has timed out
        raise RuntimeError("viaduct: the program has resized or moved the tensor of an open call")


class Line:
    def __init__(self, mail: Mail, members: Members) -> None:
        self._mail, self.members = mail, members
        self.aborted = False
        self.met_at = 0     # local_steps.made at the newest call that all sites have answered

    def with_lag_s(self, limit_s: float) -> float:
        """Returns the limit of a wait for another site, which local steps may have left behind."""
        return limit_s * (1 + local_steps.since(self.met_at))

    def _has_ended(self) -> bool:
        return self.aborted or channel.is_over()

    def _key(self, subject: str) -> bytes:
        return f"{self.members.key}/{subject}".encode()

    def tell(self, to: Sequence[int], subject: str, body: bytes | memoryview,
             urgent: bool = True) -> None:
        """Sends one message to these members."""
        ranks = [self.members.ranks[member] for member in to]
        self._mail.send(ranks, self._key(subject), body, urgent)

    def poll(self, sender: int, subject: str) -> bytearray | None:
        """Takes one message if it is there already."""
        got = self._mail.take(self.members.ranks[sender], self._key(subject), 0)
        return got[1] if got else None

    def hear(self, sender: int, subject: str, limit: Limit = NEVER) -> tuple[int, bytearray]:
        """Waits for one message, and returns its sender and its body."""
        rank = ANYONE if sender == ANYONE else self.members.ranks[sender]
        while not self._has_ended():
            left_s = limit.left_s()
            got = self._mail.take(rank, self._key(subject), min(left_s, SLICE_S))
            if got is not None:
                return self.members.ranks.index(got[0]), got[1]
            if left_s == 0:
                break
        raise self._given_up([sender], limit)

    def _given_up(self, senders: Sequence[int], limit: Limit) -> Exception:
        if self.aborted:
            return dist.DistBackendError("the process group was closed")
        if channel.is_over():
            return WorldLost("the run has ended this start of all ranks")
        return Late(f"Timed out after {limit.limit_s:g} s, waiting for "
                    f"{' or '.join(map(self.members.describe, senders))}")

    def _row(self, subject: str, data: torch.Tensor) -> Row:
        assert data.is_cpu and data.is_contiguous()
        key = self._key(subject)
        return Row(key, len(key), data.data_ptr(), data.nbytes)

    def send(self, to: Sequence[int], subject: str, data: torch.Tensor, bulk: bool = False,
             meanwhile: Callable[[], None] = lambda: None) -> None:
        """Sends the memory of a tensor on the host.

        bulk: it is a part of something large.
        """
        self._mail.send_row([self.members.ranks[member] for member in to], self._row(subject, data),
                            not bulk and data.nbytes <= URGENT_BYTES_MAX, meanwhile)

    def is_dialled(self, member: int) -> bool:
        return self._mail.is_dialled(self.members.ranks[member])

    def add(self, members: Sequence[int], subject: str, addend: torch.Tensor, encoding: int,
            turn: int) -> None:
        """Gives an addend on the host to a server, as Mail.add describes."""
        self._mail.add([self.members.ranks[member] for member in members],
                       self._row(subject, addend), encoding, turn)

    def await_sum(self, members: Sequence[int], subject: str, limit_s: float) -> None:
        """Waits until the sum of these members' addends is there, and raises if one has gone."""
        ranks, limit = [self.members.ranks[member] for member in members], Limit(limit_s)
        row, lost = self._row(subject, new_bytes(0)), None
        while not self._mail.take_row(ranks[0], row, MEASURE, min(limit.left_s(), SLICE_S)):
            if lost:    # only now, because a sum arrives before the end of a rank that has it
                raise lost
            if self._has_ended() or limit.left_s() == 0:
                raise self._given_up(members, limit)
            try:
                for rank in ranks:
                    self._mail.take(rank, b"", 0)       # nobody sends this
            except WorldLost as why:
                lost = why

    def _take(self, sender: int, subject: str, into: torch.Tensor, use: int, limit_s: float,
              progress: Callable[[int], None] = lambda size_bytes: None) -> int:
        """Receives a row into a tensor as `use` says, and returns the size of the sender's row.

        limit_s holds for each message, so that a slow link is no error.
        """
        row, limit = self._row(subject, into), Limit(limit_s)
        while not self._has_ended():
            _check_unmoved(into, row.address)
            before, left_s = row.done_bytes, limit.left_s()
            ended = self._mail.take_row(self.members.ranks[sender], row, use, min(left_s, SLICE_S))
            _check_unmoved(into, row.address)
            progress(row.done_bytes)
            if ended:
                return int(row.done_bytes)
            if row.done_bytes > before:
                limit = Limit(limit_s)
            elif left_s == 0:
                break
        raise self._given_up([sender], limit)

    def fill(self, sender: int, subject: str, limit_s: float, into: torch.Tensor,
             use: int = COPY) -> torch.Tensor:
        """Copies or adds the bytes of one send() into a tensor on the host."""
        self.check_size(sender, self._take(sender, subject, into, use, limit_s), into)
        return into

    def take(self, sender: int, subject: str, limit_s: float, into: torch.Tensor) -> int:
        """Copies as fill() does, but returns the sender's size for a later check_size()."""
        return self._take(sender, subject, into, COPY, limit_s)

    def check_size(self, sender: int, size_bytes: int, into: torch.Tensor) -> None:
        if size_bytes != into.nbytes:
            raise RuntimeError(f"viaduct: the calls do not match: {self.members.describe(sender)} "
                               f"sent {size_bytes} bytes for a tensor of {into.nbytes}")

    def receive(self, sender: int, subject: str, limit_s: float,
                progress: Callable[[int], None] = lambda size_bytes: None) -> torch.Tensor:
        """Returns the bytes of one send(), whatever their number."""
        size_bytes = self._take(sender, subject, new_bytes(0), MEASURE, limit_s, progress)
        return self.fill(sender, subject, limit_s, new_bytes(size_bytes))
