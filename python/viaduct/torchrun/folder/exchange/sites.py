"""Shares values among one process of each site.

They work in lockstep: all make the same calls in the same order.
"""
from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from ....common.messages.mail import URGENT_BYTES_MAX, Mail
from ..files import entries

MESSAGE_BYTES = 1 << 18


def send(mail: Mail, to: Sequence[int], key: bytes, data: bytes) -> None:
    """Sends a message of any size. A short one does not wait behind gradients."""
    if not to:
        return
    head = URGENT_BYTES_MAX - 8
    mail.send(to, key, len(data).to_bytes(8, "little") + data[:head], True)
    for at in range(head, len(data), MESSAGE_BYTES):
        mail.send(to, key + b"+", data[at:at + MESSAGE_BYTES])


def take(mail: Mail, sender: int, key: bytes) -> bytes:
    def next_of(key: bytes) -> bytearray:
        while not (message := mail.take(sender, key, 60)):
            pass
        return message[1]

    data = next_of(key)
    size_bytes = int.from_bytes(data[:8], "little")
    if size_bytes > entries.JSON_BYTES_MAX:
        raise entries.Malformed(f"it has {size_bytes} bytes")
    while len(data) < 8 + size_bytes:
        data += next_of(key + b"+")
    return bytes(memoryview(data)[8:])


class Sites:
    def __init__(self, names: Sequence[str], own: int, mail: Mail, ranks: Sequence[int]) -> None:
        """Notes which rank speaks for each site. ranks: the first of each site."""
        self.names, self.own, self.ranks, self._mail = list(names), own, list(ranks), mail
        self.others = [rank for site, rank in enumerate(ranks) if site != own]

    def share(self, value: object = None) -> list[Any]:
        """Returns the value of each site."""
        data = json.dumps(value).encode()
        send(self._mail, self.others, b"folder", data)
        return [entries.loads(take(self._mail, rank, b"folder") if rank in self.others else data)
                for rank in self.ranks]
