"""What the ranks of a start need to send each other bytes. post.py implements it. No torch."""
from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

ANYONE = -1
KEY_BYTES_MAX = 96
BODY_BYTES_MAX = 1 << 20
URGENT_BYTES_MAX = 1 << 16


class WorldLost(RuntimeError):
    """A rank, a server or a connection of this start is gone. All ranks will start again."""


class Mail(Protocol):
    """Any number of threads may call it. Waiting releases the GIL."""

    def send(self, to: Sequence[int], key: bytes, body: bytes | memoryview,
             urgent: bool = False) -> None:
        """Copies a message for these ranks, which need not be there yet.

        Messages with the same sender, key and urgency arrive in order. An urgent one overtakes
        the others. The others wait here while the link is full, but never for a take().
        """

    def take(self, sender: int, key: bytes, timeout_s: float) -> tuple[int, bytearray] | None:
        """The sender and the body of the oldest such message; None after the timeout.

        Raises WorldLost if none is there and none can come, as after the sender's close().
        """

    def close(self) -> None:
        """Delivers what was sent. Calls that wait in other threads raise WorldLost."""
