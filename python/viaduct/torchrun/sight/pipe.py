"""Carries logged values from any process of a program to its parent. No torch.

A write never waits, and its values outlast a kill. A full pipe drops them.
"""
from __future__ import annotations

import contextlib
import os
import select
import struct
import zlib
from collections.abc import Iterator, Mapping

from .. import channel

FILE = "values"     # in the folder of channel.VARIABLE
NAME_BYTES = 112    # so that the size of a record divides that of an atomic write
RECORD = struct.Struct(f"Qd{NAME_BYTES}s")      # step, value, name
READ_BYTES = 1 << 16


def _fitted(name: str) -> bytes:
    """Cuts a name to NAME_BYTES. Long names that differ only at their ends stay different."""
    data = name.encode(errors="replace")
    if len(data) <= NAME_BYTES:
        return data
    mark = b"...%08x" % zlib.crc32(data)
    return data[:NAME_BYTES - len(mark)] + mark


def write(values: Mapping[str, float]) -> None:
    step = channel.steps()
    data = b"".join(RECORD.pack(step, value, _fitted(name)) for name, value in values.items())
    # Opened each time, because a program may close descriptors. O_RDWR rules out SIGPIPE.
    pipe = os.open(f"{os.environ[channel.VARIABLE]}/{FILE}", os.O_RDWR | os.O_NONBLOCK)
    try:
        for at in range(0, len(data), select.PIPE_BUF):
            os.write(pipe, data[at:at + select.PIPE_BUF])
    finally:
        os.close(pipe)


class Reader:
    def __init__(self, folder: str) -> None:
        os.mkfifo(f"{folder}/{FILE}", 0o600)
        self._pipe = os.open(f"{folder}/{FILE}", os.O_RDWR | os.O_NONBLOCK)
        self._poll = select.poll()
        self._poll.register(self._pipe, select.POLLIN)

    def wait(self, limit_s: float) -> None:
        self._poll.poll(1000 * limit_s)

    def read(self) -> Iterator[tuple[int, str, float]]:
        """Yields the step, name and value of what has arrived."""
        data = b""
        with contextlib.suppress(BlockingIOError):
            data = os.read(self._pipe, READ_BYTES)
        for step, value, name in RECORD.iter_unpack(data[:len(data) - len(data) % RECORD.size]):
            yield step, name.rstrip(b"\0").decode(errors="replace"), value
