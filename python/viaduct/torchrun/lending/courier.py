"""Carries Python objects between two ranks, outside all groups.

They are pickles, like the program's own object collectives: the sites trust each other.
A value travels as its size and its bytes, in pieces. Only a whole one reaches the unpickler.

Batches travel outside all process groups, because they must not take a place in a group's order of
calls.
"""
from __future__ import annotations

import io
import pickle
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from ...common.messages.mail import BODY_BYTES_MAX, URGENT_BYTES_MAX, Mail
from ..step_times import link_clock

LOOK_S = 0.5        # signal handlers run between two looks
SIZE_BYTES = 8
VALUE_BYTES_MAX = 1 << 31
BULK = b"++"        # ends the key of a piece that is not urgent
DAMAGED = "viaduct: a message of another rank about lent micro-batches is damaged"


class _Packer(pickle.Pickler):
    """Sets the tensors aside as copies on the host. A view would take all its storage along."""

    def __init__(self, file: io.BytesIO, device: torch.device) -> None:
        super().__init__(file)
        self._device = device
        self.tensors: list[torch.Tensor] = []

    def persistent_id(self, value: object) -> tuple[int, bool] | None:
        if not isinstance(value, torch.Tensor):
            return None
        self.tensors.append(value.detach().to("cpu", copy=True).requires_grad_(value.requires_grad))
        return len(self.tensors) - 1, value.device == self._device


class _Unpacker(pickle.Unpickler):
    def __init__(self, outline: bytes, tensors: list[torch.Tensor], device: torch.device) -> None:
        super().__init__(io.BytesIO(outline))
        self._tensors, self._device = tensors, device

    def persistent_load(self, name: tuple[int, bool]) -> torch.Tensor:
        index, was_on_device = name
        return self._tensors[index].to(self._device) if was_on_device else self._tensors[index]


def pack(value: object, device: torch.device) -> bytes:
    """Returns a value's bytes. Its tensors on `device` will arrive on the receiver's device."""
    outline, whole = io.BytesIO(), io.BytesIO()
    packer = _Packer(outline, device)
    packer.dump(value)
    torch.save((outline.getvalue(), packer.tensors), whole)
    if whole.tell() > VALUE_BYTES_MAX:
        raise pickle.PicklingError(f"it has {whole.tell()} bytes, and the limit is "
                                   f"{VALUE_BYTES_MAX}")
    return whole.getvalue()


def unpack(data: bytes | bytearray, device: torch.device) -> Any:
    outline, tensors = torch.load(io.BytesIO(data), weights_only=False)
    return _Unpacker(outline, tensors, device).load()


def _layout(whole_bytes: int) -> Iterator[tuple[bytes, int, int]]:
    """Yields the end of each piece's key, and the range of its bytes.

    Urgent messages overtake the others, so each kind has a key of its own.
    """
    yield b"", 0, min(whole_bytes, URGENT_BYTES_MAX)
    kind, piece_bytes = ((b"+", URGENT_BYTES_MAX) if whole_bytes <= BODY_BYTES_MAX
                         else (BULK, BODY_BYTES_MAX))
    for first in range(URGENT_BYTES_MAX, whole_bytes, piece_bytes):
        yield kind, first, min(whole_bytes, first + piece_bytes)


def split(data: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yields the end of each piece's key, and its body."""
    whole = len(data).to_bytes(SIZE_BYTES, "big") + data
    return ((kind, whole[first:end]) for kind, first, end in _layout(len(whole)))


def join(piece: Callable[[bytes], bytearray]) -> bytearray:
    """Reverses split(). piece: returns the next body of that kind."""
    whole = piece(b"")
    size_bytes = int.from_bytes(whole[:SIZE_BYTES], "big")
    if size_bytes > VALUE_BYTES_MAX:
        raise ValueError(DAMAGED)
    for kind, first, end in _layout(SIZE_BYTES + size_bytes):
        if first:
            whole += piece(kind)
        if len(whole) != end:
            raise ValueError(DAMAGED)
    del whole[:SIZE_BYTES]
    return whole


class Courier:
    """Delivers one sender's values of one topic in order. `name` keeps trainings apart."""

    def __init__(self, mail: Mail, name: str, device: torch.device) -> None:
        self._mail, self._name, self._device = mail, name, device

    def pack(self, value: object) -> bytes:
        return pack(value, self._device)

    def send(self, to: Sequence[int], topic: str, data: bytes) -> None:
        """Sends a value. Small ones are urgent, or they would wait behind local steps' changes."""
        for kind, body in split(data):
            self._mail.send(to, f"{self._name}/{topic}".encode() + kind, body, urgent=kind != BULK)

    def _piece(self, sender: int, key: bytes) -> bytearray:
        """Waits for the next piece.

        There is no limit, since the sender may save for long. The parents find a rank that hangs.
        """
        while not (found := self._mail.take(sender, key, LOOK_S)):
            pass
        return found[1]

    def take(self, sender: int, topic: str) -> Any:
        key = f"{self._name}/{topic}".encode()
        with link_clock.waiting():
            data = join(lambda kind: self._piece(sender, key + kind))
        return unpack(data, self._device)
