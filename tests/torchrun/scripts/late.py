"""For 2 + 1 ranks: rank 0 seems to wait for files, with its GIL, and at last hangs."""
import ctypes
import time
from datetime import timedelta

import torch
import torch.distributed as dist

from viaduct.torchrun.group import groups
from viaduct.torchrun.group.observers import Observer, Order, observe

SHORT = timedelta(seconds=0.2)


class Folder(Observer):
    is_busy = False

    def excused_until_s(self):
        return time.monotonic() if self.is_busy else 0.0

    def expects_files(self):
        return self.is_busy


def outlast(timeout):
    if rank == 0:
        ctypes.PyDLL(None).usleep(int((timeout.total_seconds() + 0.5) * 1e6))


def await_timeout(is_right):
    while not is_right(site._get_backend(torch.device("cpu")).options._timeout):
        time.sleep(0.01)


observe(Order.FOLDER, folder := Folder())
dist.init_process_group("gloo")
rank, store = dist.get_rank(), dist.distributed_c10d._get_default_store()
folder.is_busy = True

outlast(SHORT)
if rank == 0:
    store.set("key", "value")
store.wait(["key"], SHORT)
assert store.get("key") == b"value"

# Only the wait for the members is short, since gloo connects slowly on a busy machine.
await_members, awaited = groups._await_members, []
groups._await_members = lambda *given: awaited.append(await_members(*given[:-1], SHORT))
outlast(SHORT)
site = dist.new_group([0, 1])
assert awaited or rank == 2
if rank < 2:
    dist.distributed_c10d._set_pg_timeout(SHORT, site)      # this value must come back
    await_timeout(lambda timeout: timeout > SHORT)
    folder.is_busy = False
    await_timeout(lambda timeout: timeout == SHORT)
folder.is_busy = True
dist.barrier()
if rank < 2:
    outlast(SHORT)
    dist.all_reduce(total := torch.ones(1), group=site)
    outlast(SHORT)
    (dist.recv if rank else dist.send)(total, 1 - rank, site)
    assert total == 2

dist.barrier()
folder.is_busy = False
try:
    if rank == 1:
        await_timeout(lambda timeout: timeout == SHORT)
        dist.barrier(site)
    if rank == 2:
        store.wait(["never"], SHORT)
except RuntimeError as error:
    assert "time" in str(error).lower()
    print("the", "group" if rank == 1 else "store", "has timed out")
dist.barrier()
