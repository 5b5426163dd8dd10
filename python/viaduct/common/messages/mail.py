"""What the ranks of a start need to send each other bytes. post.py implements it. No torch."""
from __future__ import annotations

import ctypes
from collections.abc import Sequence
from typing import Callable, Protocol

ANYONE = -1
KEY_BYTES_MAX = 96
BODY_BYTES_MAX = 1 << 20
URGENT_BYTES_MAX = 1 << 16
ROW_KEY_BYTES_MAX = KEY_BYTES_MAX - 8
MEASURE, COPY, ADD_FP32 = range(3)      # enum viaduct_post_use


class WorldLost(RuntimeError):
    """A rank, a server or a connection of this start is gone. All ranks will start again."""


class Row(ctypes.Structure):
    """Names memory of any size, whose bytes travel as the messages KEY/0, KEY/1 and so on.

    One that is not full is the last. The memory is touched only during a call of a Mail.
    """

    _fields_ = [("key", ctypes.c_char_p), ("key_bytes", ctypes.c_uint32),
                ("address", ctypes.c_void_p), ("size_bytes", ctypes.c_uint64),
                ("done_bytes", ctypes.c_uint64)]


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

    def send_row(self, to: Sequence[int], row: Row, urgent: bool,
                 meanwhile: Callable[[], None]) -> None:
        """Copies a row for these ranks, and calls meanwhile() now and then if that takes long."""

    def is_dialled(self, rank: int) -> bool:
        """Returns whether other sites can dial the servers of that rank's site."""

    def add(self, ranks: Sequence[int], row: Row, encoding: int, turn: int) -> None:
        """Copies an addend below BODY_BYTES_MAX for a server, which adds up those of these ranks.

        Each of them then gets the sum as a row of ranks[0]. They are at different sites, of which
        none is dialled. turn: chooses the server, so all give the same.
        """

    def take_row(self, sender: int, row: Row, use: int, timeout_s: float) -> bool:
        """Uses the messages from row.done_bytes on, and returns whether the last one has come.

        It may return before the timeout. In the end, done_bytes is the size of the sender's row.
        Messages that do not fit are dropped. With MEASURE, all stay for another call.
        """

    def close(self) -> None:
        """Delivers what was sent. Calls that wait in other threads raise WorldLost."""
