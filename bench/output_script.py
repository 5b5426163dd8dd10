"""The program of output.py: plain DDP that prints much. It obeys $BENCH_SOCKET."""
from __future__ import annotations

import json
import os
import secrets
import socket
import time

import torch
import torch.distributed as dist

WIDTH = 724     # 2 MiB of gradients


def main() -> None:
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(WIDTH, WIDTH))
    optimizer = torch.optim.SGD(model.parameters(), 1e-3)

    def step(lines: int) -> float:
        began_s = time.perf_counter()
        optimizer.zero_grad()
        model(torch.randn(8, WIDTH)).square().mean().backward()
        optimizer.step()
        for _ in range(lines * dist.get_rank()):    # only the joined site prints
            print("line", secrets.token_hex(47), flush=True)
        return time.perf_counter() - began_s

    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as orders:
        orders.connect(os.environ["BENCH_SOCKET"])
        while order := orders.recv(1 << 16):
            _, count, lines = json.loads(order)
            orders.send(json.dumps([step(lines) for _ in range(count)]).encode())
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
