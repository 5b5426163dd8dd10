"""The program of connections.py. It sends as a large all_reduce does, but needs no PyTorch."""
from __future__ import annotations

import ctypes
import itertools
import json
import os
import socket
import time
from pathlib import Path

from viaduct.common.messages import place
from viaduct.common.messages.mail import COPY, Row
from viaduct.common.messages.post import Post
from viaduct.world import channel
from viaduct.world.entry.watch import GROUPED


def exchange_s(post: Post, peer: int, key: bytes, size_bytes: int) -> float:
    data = ctypes.create_string_buffer(size_bytes)
    out, back = (Row(key, len(key), ctypes.addressof(data), size_bytes) for _ in range(2))
    began = time.perf_counter()
    post.send_row([peer], out, False, lambda: None)
    while not post.take_row(peer, back, COPY, 1):
        pass
    assert back.done_bytes == size_bytes
    return time.perf_counter() - began


def main() -> None:
    Path(os.environ[channel.VARIABLE], GROUPED).touch()
    here = place.from_environment()
    post, half, numbers = Post(here, 0), here.size // 2, itertools.count()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as judge:
        judge.connect(os.environ["BENCH_SOCKET"])
        while order := judge.recv(4096):
            pairs, size_bytes = json.loads(order)
            size_bytes = size_bytes // pairs if here.rank % half < pairs else 0
            seconds = exchange_s(post, (here.rank + half) % here.size, b"%d" % next(numbers),
                                 size_bytes)
            judge.send(json.dumps(seconds).encode())


if __name__ == "__main__":
    main()
