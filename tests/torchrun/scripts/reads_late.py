"""Rank 0 saves. The last rank reads that file, while the others wait in a group with a timeout."""
import os
import time
from datetime import timedelta

import torch
import torch.distributed as dist

from viaduct.torchrun.group import groups
from viaduct.torchrun.group.timeouts import native_limits

CONNECT = timedelta(minutes=2)      # on a busy machine, that takes longer than the group's timeout
make, await_members = groups.Groups.make, groups._await_members


def make_slowly(self, helper, *arguments, **options):
    def connect(*given, timeout, **more):
        native, store = helper(*given, timeout=CONNECT, **more)
        for _, change in native_limits.timeouts_of(native):
            change(timeout)
        return native, store
    return make(self, connect, *arguments, **options)


dist.init_process_group("gloo")
groups.Groups.make = make_slowly
groups._await_members = lambda store, count, _: await_members(store, count, CONNECT)
group, weights = dist.new_group(timeout=timedelta(seconds=4)), torch.arange(500_000)
if dist.get_rank() == 0:
    os.mkdir("out")
    torch.save(weights, "out/best.pt")
dist.all_reduce(torch.ones(1))
print("sees", os.listdir("out"), os.path.getsize("out/best.pt") // 10 ** 6, "MB", flush=True)
began_s = time.monotonic()
if dist.get_rank() == dist.get_world_size() - 1:
    assert torch.load("out/best.pt", mmap=True).equal(weights)
dist.all_reduce(torch.ones(1), group=group)
print("has outlasted the timeout:", time.monotonic() - began_s > 4, flush=True)
