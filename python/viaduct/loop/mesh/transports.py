"""Moves the pieces of one round from their holders to their owners, and back.

A rank has a message for each other rank in both roles. `held[owner]` on a holder and
`owned[holder]` on that owner are the same elements: to_owners() and to_holders() make them equal.
"""
from __future__ import annotations

import mmap
import os
from pathlib import Path

import torch
import torch.distributed as dist

from . import nccl
from .layout import Round
from .site import Site

BUCKET_BYTES, LEAST_MESSAGE_BYTES, MOST_BUCKET_BYTES = 1 << 24, 1 << 18, 1 << 26
GPU_BUCKET_BYTES = 1 << 27
NODE_RANKS = 64     # at most
Messages = list[torch.Tensor]


def message_bytes(ranks: int) -> int:
    """Returns the most bytes that one rank sends to another in a round."""
    size_bytes = max(BUCKET_BYTES // ranks, min(LEAST_MESSAGE_BYTES, MOST_BUCKET_BYTES // ranks))
    return max(size_bytes // mmap.PAGESIZE, 1) * mmap.PAGESIZE


class Collective:
    """Moves the messages of a round by an all-to-all.

    It uses the site's gloo group for the CPU, and the script's NCCL group for a GPU.
    """

    def __init__(self, site: Site, device: torch.device) -> None:
        self._site, self.device = site, device
        self._room = [torch.empty(0, dtype=torch.uint8, device=device)] * 2
        self._bytes: list[list[int]] = []

    def begin(self, now: Round, dtype: torch.dtype) -> tuple[Messages, Messages]:
        """Returns the messages (held, owned) for this round."""
        self._bytes = [[n * dtype.itemsize for n in counts]
                       for counts in (now.held_elements, now.owned_elements)]
        self._room = [room if len(room) >= sum(counts) else room.new_empty(sum(counts))
                      for room, counts in zip(self._room, self._bytes)]
        held, owned = (list(room[:sum(counts)].view(dtype).split(elements)) for room, counts,
                       elements in zip(self._room, self._bytes,
                                       (now.held_elements, now.owned_elements)))
        return held, owned

    def _move(self, source: int, target: int) -> None:
        sent, taken = self._bytes[source], self._bytes[target]
        arguments = self._room[target][:sum(taken)], self._room[source][:sum(sent)], taken, sent
        if self.device.type == "cpu":
            self._site.collective("alltoall_base", *arguments, dist.AllToAllOptions())
        else:
            nccl.all_to_all(*arguments)

    def to_owners(self) -> None:
        self._move(0, 1)

    def to_holders(self) -> None:
        self._move(1, 0)

    def release(self) -> None:
        """Ends a round that went in one direction only."""


class Shared:
    """Passes messages between the ranks of one host through shared memory.

    Both roles see the same memory, and only wait for each other.
    """

    device = torch.device("cpu")

    def __init__(self, site: Site, memory: mmap.mmap) -> None:
        self._room = torch.frombuffer(memory, dtype=torch.uint8).view(site.size, site.size, -1)
        self._rank = site.rank
        self.to_owners = self.to_holders = self.release = site.barrier

    def begin(self, now: Round, dtype: torch.dtype) -> tuple[Messages, Messages]:
        room = self._room.view(dtype)
        return list(room[self._rank].unbind()), list(room[:, self._rank].unbind())


def _host() -> str:
    """Returns an id that is equal for processes that see each other in /proc."""
    return Path("/proc/sys/kernel/random/boot_id").read_text() + os.readlink("/proc/self/ns/pid")


def _map(offer: dict[str, str] | None, length: int) -> mmap.mmap | None:
    try:
        if offer and offer["host"] == _host() and offer["name"] in os.readlink(offer["path"]):
            with open(offer["path"], "r+b") as file:
                return mmap.mmap(file.fileno(), length)
    except OSError:
        pass
    return None


def cpu_wire(site: Site) -> Shared | Collective:
    """Returns a transport through shared memory if all ranks can map it, or else through gloo.

    It is collective. The memory has no name in a file system, so a killed rank leaves nothing.
    """
    if site.size > NODE_RANKS:
        return Collective(site, torch.device("cpu"))
    length = site.size * site.size * message_bytes(site.size)
    offer, file = None, None
    if site.rank == 0:
        try:
            name = f"viaduct-sums-{os.urandom(8).hex()}"
            file = os.memfd_create(name)
            os.ftruncate(file, length)
            offer = {"host": _host(), "name": name, "path": f"/proc/{os.getpid()}/fd/{file}"}
        except (OSError, AttributeError):
            pass
    try:
        memory = _map(site.share(lambda: offer)[0], length)
        everywhere = all(site.share(lambda: memory is not None))
    finally:
        if file is not None:
            os.close(file)
    if memory is not None and everywhere:
        return Shared(site, memory)
    return Collective(site, torch.device("cpu"))
