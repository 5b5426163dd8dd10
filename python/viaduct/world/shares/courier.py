"""Carries Python objects between two ranks, outside all groups.

They are pickles, like the program's own object collectives: the sites trust each other.
"""
from __future__ import annotations

import io
import pickle
from collections.abc import Sequence
from typing import Any

import torch

from ...common.messages.mail import BODY_BYTES_MAX, URGENT_BYTES_MAX, Mail
from ..step_times import link_clock

LOOK_S = 0.5        # signal handlers run between two looks
SIZE_BYTES = 8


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
    return whole.getvalue()


def unpack(data: bytes | bytearray, device: torch.device) -> Any:
    outline, tensors = torch.load(io.BytesIO(data), weights_only=False)
    return _Unpacker(outline, tensors, device).load()


def _tail_key(key: bytes, whole_bytes: int) -> bytes:
    """Urgent messages overtake the others, so each kind has a key of its own."""
    return key + (b"+" if whole_bytes <= BODY_BYTES_MAX else b"++")


class Courier:
    """Delivers one sender's values of one topic in order. `name` keeps trainings apart."""

    def __init__(self, mail: Mail, name: str, device: torch.device) -> None:
        self._mail, self._name, self._device = mail, name, device

    def pack(self, value: object) -> bytes:
        return pack(value, self._device)

    def send(self, to: Sequence[int], topic: str, data: bytes) -> None:
        """Small values are urgent, or they would wait behind the changes of local steps."""
        key, whole = f"{self._name}/{topic}".encode(), len(data).to_bytes(SIZE_BYTES, "big") + data
        self._mail.send(to, key, whole[:URGENT_BYTES_MAX], urgent=True)
        is_small = len(whole) <= BODY_BYTES_MAX
        piece_bytes = URGENT_BYTES_MAX if is_small else BODY_BYTES_MAX
        for first in range(URGENT_BYTES_MAX, len(whole), piece_bytes):
            self._mail.send(to, _tail_key(key, len(whole)), whole[first:first + piece_bytes],
                            urgent=is_small)

    def _piece(self, sender: int, key: bytes) -> bytearray:
        """Has no limit, since the sender may save for long. The parents find a rank that hangs."""
        while not (found := self._mail.take(sender, key, LOOK_S)):
            pass
        return found[1]

    def take(self, sender: int, topic: str) -> Any:
        key = f"{self._name}/{topic}".encode()
        with link_clock.waiting():
            first = self._piece(sender, key)
            size_bytes, data = int.from_bytes(first[:SIZE_BYTES], "big"), first[SIZE_BYTES:]
            while len(data) < size_bytes:
                data += self._piece(sender, _tail_key(key, SIZE_BYTES + size_bytes))
        return unpack(data, self._device)
