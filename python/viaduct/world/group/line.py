"""Carries bytes of any size between the members of a group, through the parameter servers."""
from __future__ import annotations

from collections.abc import Sequence
from typing import Callable

import torch
import torch.distributed as dist

from ...common.messages.mail import ANYONE, BODY_BYTES_MAX, URGENT_BYTES_MAX, Mail
from .limits import Limit, local_steps
from .members import Members
from .parcels import from_bytes, joined, memory_of

SLICE_S = 0.25      # an abort is noticed within this time
NEVER = Limit(None)


class Late(dist.DistBackendError):
    """Reports that another rank has not answered in time."""


class Line:
    def __init__(self, mail: Mail, members: Members) -> None:
        self._mail, self.members = mail, members
        self.aborted = False
        self.met_at = 0     # local_steps.made at the newest call that all sites have answered

    def with_lag_s(self, limit_s: float) -> float:
        """Returns the limit of a wait for another site, which local steps may have left behind."""
        return limit_s * (1 + local_steps.since(self.met_at))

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
        while not self.aborted:
            left_s = limit.left_s()
            got = self._mail.take(rank, self._key(subject), min(left_s, SLICE_S))
            if got is not None:
                return self.members.ranks.index(got[0]), got[1]
            if left_s == 0:
                raise Late(f"Timed out after {limit.limit_s:g} s, waiting for "
                           f"{self.members.describe(sender)}")
        raise dist.DistBackendError("the process group was closed")

    def send(self, to: Sequence[int], subject: str, data: torch.Tensor, bulk: bool = False,
             before_piece: Callable[[], None] = lambda: None) -> None:
        """Sends data in pieces; one that is not full is the last.

        bulk: it is a part of something large.
        """
        memory, urgent = memory_of(data), not bulk and data.numel() <= URGENT_BYTES_MAX
        for number, at in enumerate(range(0, len(memory) + 1, BODY_BYTES_MAX)):
            before_piece()
            self.tell(to, f"{subject}/{number}", memory[at:at + BODY_BYTES_MAX], urgent)

    def receive(self, sender: int, subject: str, limit_s: float,
                after_piece: Callable[[int], None] = lambda size_bytes: None) -> torch.Tensor:
        """Receives the pieces of one send(), and joins them.

        limit_s holds for each piece, so that a slow link is no error.
        """
        pieces: list[torch.Tensor] = []
        while not pieces or pieces[-1].numel() == BODY_BYTES_MAX:
            _, piece = self.hear(sender, f"{subject}/{len(pieces)}", Limit(limit_s))
            after_piece(len(piece))
            pieces.append(from_bytes(piece))
        return joined(pieces)
