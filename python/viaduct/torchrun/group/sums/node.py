"""Gathers the slices of a site's members in host memory, which those on one node share.

NCCL cannot gather them: its call would either wait for the link, or be made when the link answers.
The memory has no name in a file system, so a killed rank leaves nothing. Not run on a GPU.
"""
from __future__ import annotations

import ctypes
import mmap
import os
import socket
import struct
import weakref
from collections.abc import Sequence
from contextlib import suppress
from typing import BinaryIO

import torch

from ....common import locks
from ....common.messages.mail import WorldLost
from ....common.tensors import devices
from ..transport.inside import Inside
from ..transport.parcels import from_bytes, to_bytes

MFD_CLOEXEC = 1
_PLACE = struct.Struct("<qq")       # the offset and the size of a room
_CREDENTIALS = struct.Struct("iII")     # of SO_PEERCRED: process, user, group


def _create(name: str) -> BinaryIO:
    """Makes memory that other processes can map. Some builds of Python lack os.memfd_create."""
    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), MFD_CLOEXEC)
    if descriptor < 0:
        code = ctypes.get_errno()
        raise OSError(code, f"viaduct: cannot make shared memory: {os.strerror(code)}")
    return open(descriptor, "r+b", buffering=0)


def _is_own_user(connection: socket.socket) -> bool:
    """Returns whether the peer is this user. Anybody on the node can reach an abstract socket."""
    peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return int(_CREDENTIALS.unpack(peer)[1]) == os.geteuid()


def _open(offer: str) -> socket.socket | None:
    """Connects to another member, if that is on this node. It works between containers too."""
    connection = socket.socket(socket.AF_UNIX)
    connection.setblocking(False)   # fails at once if somebody has filled the backlog
    with suppress(OSError):
        connection.connect(f"\0{offer}")
        if _is_own_user(connection):
            connection.setblocking(True)
            return connection
    connection.close()
    return None


def _hand_out(listener: socket.socket, file: BinaryIO) -> None:
    """Sends the memory to the members that have connected."""
    listener.setblocking(False)
    with suppress(BlockingIOError):
        for _ in range(socket.SOMAXCONN + 1):   # the backlog; later callers are no members
            with listener.accept()[0] as connection, suppress(ConnectionError):
                if _is_own_user(connection):
                    socket.send_fds(connection, [b"\n"], [file.fileno()])


def _receive(connection: socket.socket) -> BinaryIO:
    with connection:
        descriptors = socket.recv_fds(connection, 1, 1)[1]
    if not descriptors:
        raise WorldLost("viaduct: another rank of this node has not handed over its shared memory")
    os.set_inheritable(descriptors[0], False)
    return open(descriptors[0], "r+b", buffering=0)


def _rounded(size_bytes: int) -> int:
    """Rounds a size up by at most a quarter, so that calls of similar sizes can share a room."""
    step = max((1 << size_bytes.bit_length()) // 8, mmap.ALLOCATIONGRANULARITY)
    return max(-(-size_bytes // step), 1) * step


class Room:
    """Holds the row of one section at a time."""

    def __init__(self, file: BinaryIO, offset: int, size_bytes: int) -> None:
        self.place = offset, size_bytes
        self._data = torch.frombuffer(mmap.mmap(file.fileno(), size_bytes, offset=offset),
                                      dtype=torch.uint8)
        self._is_pinned = False

    def row(self, elements: int, like: torch.Tensor) -> torch.Tensor:
        """Returns its first elements, pinned if `like` is on a GPU."""
        if devices.is_gpu(like.device) and not self._is_pinned:
            self._is_pinned = True
            pinned = devices.Pinned(like.device, self._data.data_ptr(), self._data.numel())
            weakref.finalize(self, lambda mapped: pinned.release(), self._data).atexit = False
        return self._data[:elements * like.element_size()].view(like.dtype)


class Node:
    """Holds the memory of a group's members on one node, which the first of them has made.

    That one hands out the rooms. It adds one if none is free, so no call waits for another.
    """

    def __init__(self, inside: Inside) -> None:
        """Finds the nodes of the site. All its members call it."""
        name = f"viaduct-slices-{os.urandom(8).hex()}"
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(f"\0{name}")
            listener.listen(socket.SOMAXCONN)
            offers = inside.share(name)
            to_giver, giver = next(((link, at) for at, offer in enumerate(offers[:inside.at])
                                    if (link := _open(offer))), (None, inside.at))
            makers = list(map(int, inside.share(str(giver))))
            nodes: dict[int, list[int]] = {}
            for at, its_giver in enumerate(makers):
                makers[at] = makers[its_giver]      # they differ if the maker's backlog was full
                nodes.setdefault(makers[at], []).append(at)
            self._file = _receive(to_giver) if to_giver else _create(name)
            _hand_out(listener, self._file)
        weakref.finalize(self, self._file.close).atexit = False
        self._near, self._far = nodes.pop(makers[inside.at]), list(nodes.values())
        self._lock = locks.lock()
        self._rooms: dict[int, Room] = {}       # by offset
        self._free: list[tuple[int, int]] = []
        self._size_bytes = 0

    def close(self) -> None:
        """Frees the memory, as far as no open call holds it."""
        self._rooms.clear()
        self._file.close()

    def _find(self, size_bytes: int) -> tuple[int, int]:
        with self._lock:
            if fitting := [place for place in self._free if place[1] >= size_bytes]:
                self._free.remove(place := min(fitting, key=lambda place: place[1]))
                return place
            place = self._size_bytes, _rounded(size_bytes)
            self._size_bytes = self._file.truncate(sum(place))
            return place

    def take(self, inside: Inside, size_bytes: int) -> Room:
        """Returns the same room to all members on this node."""
        near = inside.among(self._near)
        place = _PLACE.pack(*(self._find(size_bytes) if near.is_first else (0, 0)))
        offset, room_bytes = _PLACE.unpack(to_bytes(near.spread(from_bytes(place))))
        if offset not in self._rooms:
            self._rooms[offset] = Room(self._file, offset, room_bytes)
        return self._rooms[offset]

    def complete(self, inside: Inside, slices: Sequence[torch.Tensor]) -> None:
        """Fetches the slices of the other nodes into a room. Each enters a node only once."""
        if not self._far:
            return
        inside.swap({node[inside.at % len(node)]: slices[inside.at] for node in self._far},
                    {at: slices[at] for node in self._far for at in node
                     if self._near[at % len(self._near)] == inside.at})
        near = inside.among(self._near)
        near.announce(near.report(""))

    def give_back(self, inside: Inside, room: Room) -> None:
        """Frees a room once all members on this node have read it."""
        near = inside.among(self._near)
        near.report("")
        if near.is_first:
            with self._lock:
                self._free.append(room.place)
