"""The rank of exchange.py. It needs no PyTorch: it fills the link's outbox itself."""
from __future__ import annotations

import array
import ctypes
import functools
import json
import os
import socket
import sys
import threading
import time
from unittest import mock

with mock.patch.dict(os.environ, VIADUCT_RUN="", VIADUCT_LOOP=""):      # or it imports PyTorch
    from viaduct.common.native.link import Link, Totals

TENSOR_BYTES, TCP_PORT = 1_000_000, 7500
EMPTY_ROUNDS = 4    # as at a script's start; after a quick round, a joined site gets its replicas


def filled(value: float) -> bytes:
    return array.array("f", [value]).tobytes() * (TENSOR_BYTES // 4)


class Rank:
    """`exchange` and `tcp` return their seconds."""

    def __init__(self, megabytes: int, home: str) -> None:
        self.tensors, self.home = range(megabytes), home
        self.link = Link([(f"t{i}", TENSOR_BYTES // 4, False) for i in self.tensors], self.tensors)
        self.listener = None if self.link.site else socket.create_server((home, TCP_PORT))
        self.connection = functools.cache(self._connect)
        self.version = self.link.wait(0)
        while self.version < EMPTY_ROUNDS:
            self._round({})

    def _round(self, used: dict[int, int]) -> None:
        self.link.give(self.version, used, Totals(step=self.version + 1, samples=1, weight=1))
        self.version = self.link.wait(self.version + 1)

    def fill(self) -> None:
        for i in self.tensors:
            ctypes.memmove(self.link.outbox(i), filled(self.version + i), TENSOR_BYTES)

    def exchange(self) -> float:
        began = time.monotonic()
        self._round(dict.fromkeys(self.tensors, TENSOR_BYTES // 4))
        return time.monotonic() - began

    def check(self) -> bool:
        """Whether both sites are in each tensor's sum. A codec rounds by less than 1 %."""
        for i in self.tensors:
            data, wanted = ctypes.string_at(self.link.inbox(i), TENSOR_BYTES), self.version - 1 + i
            first = array.array("f", data[:4])[0]
            if data != filled(first) or abs(first / 2 - wanted) > wanted / 100 * bool(
                    self.link.encoding):
                return False
        return True

    def _connect(self, congestion: str) -> socket.socket:
        line = (self.listener.accept()[0] if self.listener
                else socket.create_connection((self.home, TCP_PORT)))
        line.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, congestion.encode())
        return line

    def tcp(self, congestion: str) -> float:
        line, left = self.connection(congestion), len(self.tensors) * TENSOR_BYTES
        sender = threading.Thread(target=line.sendall, args=[bytes(left)])
        room, began = bytearray(TENSOR_BYTES), time.monotonic()
        sender.start()
        while left:
            if not (count := line.recv_into(room, min(left, len(room)))):
                raise ConnectionError("the other rank has ended")
            left -= count
        sender.join()
        return time.monotonic() - began


def main(orders: str, megabytes: str, home: str) -> None:
    rank = Rank(int(megabytes), home)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as judge:
        judge.connect(orders)
        judge.send(b"%d" % os.getpid())
        while order := judge.recv(100).decode().split():
            judge.send(json.dumps(getattr(rank, order[0])(*order[1:])).encode())


if __name__ == "__main__":
    main(*sys.argv[1:])
