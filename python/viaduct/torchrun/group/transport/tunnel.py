"""Carries connections to a TCPStore of rank 0 from other sites, so the store is PyTorch's own."""
from __future__ import annotations

import itertools
import selectors
import socket
import struct
import threading
from contextlib import suppress

from ....common import locks
from ....common.messages.mail import ANYONE, URGENT_BYTES_MAX, Mail, WorldLost
from ....common.messages.place import Place
from ..timeouts.limits import Limit
from . import order

KEY = b"store"
LOOPBACK = "127.0.0.1"
PATIENCE_S = 300.0      # for rank 0 to serve a store that another rank asks for
# The number of a connection, and its port as an offset from the world's store or as it is.
# A stamp and the bytes follow. Without them, the connection has ended.
_HEAD = struct.Struct("<Ii")
REDIAL_S = 0.05
NEAR_PORTS = 64         # MASTER_PORT differs between sites, and programs count from it
End = tuple[int, bytes]     # of a connection: the peer and the head


def _admit(stamped: bytearray) -> bytes:
    """Returns the bytes once the files before them are in order, or none if that fails."""
    try:
        token, data = order.split(stamped)
        order.follow(token)
    except Exception:       # the program then finds its connection closed
        return b""
    return data


class Tunnel:
    """Runs one end of the tunnel: at rank 0, or at a rank of another site."""

    def __init__(self, place: Place, mail: Mail) -> None:
        self._place, self._mail = place, mail
        self._selector, self._numbers = selectors.EpollSelector(), itertools.count()
        self._open: dict[End, socket.socket] = {}
        self._changed = locks.condition()
        for job in (self._carry_out, self._carry_in):
            threading.Thread(target=job, name="viaduct-store", daemon=True).start()

    def entrance(self, port: int) -> int:
        """Opens and returns a port on loopback that leads to that port of rank 0."""
        listener, offset = socket.create_server((LOOPBACK, 0)), port - self._place.store_port
        self._selector.register(listener, selectors.EVENT_READ,
                                offset if abs(offset) < NEAR_PORTS else port)
        return int(listener.getsockname()[1])

    def close(self, linger_s: float) -> None:
        """Waits for the connections to end.

        Rank 0 serves the others for so long, because torchrun's store outlives the ranks.
        """
        with self._changed, suppress(WorldLost):
            if self._place.rank:
                self._hang_up(list(self._open), socket.SHUT_RD)     # what was written still leaves
            Limit(linger_s).wait(
                lambda left_s: self._changed.wait_for(lambda: not self._open, left_s))

    def _add(self, peer: int, head: bytes, connection: socket.socket) -> socket.socket:
        connection.settimeout(None)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._open[peer, head] = connection
        self._selector.register(connection, selectors.EVENT_READ, (peer, head))
        return connection

    def _hang_up(self, ends: list[End], how: int = socket.SHUT_RDWR) -> None:
        for end in ends:
            with suppress(KeyError, OSError):
                self._open[end].shutdown(how)

    def _carry_out(self) -> None:
        while True:
            for ready, _ in self._selector.select():
                assert isinstance(ready.fileobj, socket.socket)
                if isinstance(ready.data, int):
                    head = _HEAD.pack(next(self._numbers), ready.data)
                    self._add(0, head, ready.fileobj.accept()[0])
                else:
                    self._forward(ready.fileobj, *ready.data)

    def _forward(self, connection: socket.socket, peer: int, head: bytes) -> None:
        data = b""
        with suppress(Exception):       # the program then finds its connection closed
            if read := connection.recv(URGENT_BYTES_MAX - _HEAD.size - order.STAMP_BYTES_MAX):
                data = order.stamp() + read
        try:
            self._mail.send([peer], KEY, head + data, urgent=True)
        except WorldLost:
            data = b""
        if not data:
            self._selector.unregister(connection)
            with self._changed:
                self._open.pop((peer, head)).close()
                self._changed.notify_all()

    def _deliver(self, end: End, data: bytes, limit: Limit) -> bool:
        """Writes to a connection. Returns False while rank 0 may still begin to serve that port."""
        try:
            if self._place.rank == 0 and end not in self._open:
                port = _HEAD.unpack(end[1])[1]
                port += self._place.store_port if abs(port) < NEAR_PORTS else 0
                self._add(*end, socket.create_connection((self._place.store_host, port)))
            self._open[end].sendall(data)
        except (KeyError, OSError) as error:
            if isinstance(error, ConnectionRefusedError) and limit.left_s():
                return False
            self._mail.send([end[0]], KEY, end[1], urgent=True)
        return True

    def _carry_in(self) -> None:
        """Delivers the messages that arrive. A store that is not served yet holds up no other."""
        sender = ANYONE if self._place.rank == 0 else 0
        waiting: dict[End, tuple[bytes, Limit]] = {}
        with suppress(WorldLost):
            while True:
                if got := self._mail.take(sender, KEY, REDIAL_S if waiting else 3600):
                    end, data = (got[0], bytes(got[1][:_HEAD.size])), _admit(got[1][_HEAD.size:])
                    held, limit = waiting.pop(end, (b"", Limit(PATIENCE_S)))
                    if data:
                        waiting[end] = held + data, limit
                    else:
                        self._hang_up([end])
                        if len(got[1]) > _HEAD.size:    # not admitted, and perhaps never opened
                            self._mail.send([end[0]], KEY, end[1], urgent=True)
                waiting = {end: each for end, each in waiting.items()
                           if not self._deliver(end, *each)}
        self._hang_up(list(self._open))
