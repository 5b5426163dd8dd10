"""The program of one_world_bytes.py: two ranks that only move a bucket of DDP."""
from __future__ import annotations

import one_world_script
import torch
import torch.distributed as dist

BUCKET_BYTES = 25 << 20


class Rank(one_world_script.Rank):
    """Returns the bytes of the tensors that it has moved."""

    def __init__(self) -> None:
        self.bucket = torch.randn(BUCKET_BYTES // 4)

    def all_reduce(self, count: int) -> int:
        self.bucket[::4099] = 1
        for _ in range(count):
            dist.all_reduce(self.bucket)
        assert self.bucket[::4099].eq(2**count).all()
        return count * BUCKET_BYTES

    def send_recv(self, count: int) -> int:
        self.bucket[::4099] = dist.get_rank()
        for turn in range(count):
            move = dist.send if turn % 2 == dist.get_rank() else dist.recv
            move(self.bucket, 1 - dist.get_rank())
        assert not self.bucket[::4099].any()
        return count * BUCKET_BYTES

    def broadcast(self, count: int) -> int:
        self.bucket[::4099] = dist.get_rank()
        for turn in range(count):
            dist.broadcast(self.bucket, turn % 2)
        assert not self.bucket[::4099].any()
        return count * BUCKET_BYTES


if __name__ == "__main__":
    one_world_script.main(Rank)
