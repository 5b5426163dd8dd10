"""Makes groups that would not reach the other sites, as rank 0 of 2. Prints a line for each."""
import contextlib
import sys
import tempfile

import torch.distributed as dist
from torch.distributed import rpc

for attempt in (
        lambda: dist.ProcessGroupGloo(dist.HashStore(), 0, 2),
        lambda: dist.ProcessGroupNCCL(dist.HashStore(), rank=0, size=2),
        lambda: rpc.init_rpc("first"),
        lambda: dist.init_process_group("gloo", "tcp://127.0.0.1:1", rank=0, world_size=1),
        lambda: dist.init_process_group("gloo", store=dist.HashStore(), rank=1, world_size=2),
        lambda: dist.ProcessGroupGloo(dist.HashStore(), 0, 1)):
    try:
        attempt()
        print("allowed")
    except RuntimeError as error:
        print(error)

with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stderr(sys.stdout):
    store = dist.FileStore(f"{folder}/store")
    dist.PrefixStore("group", store).add("ranks", 1)
    dist.HashStore().add("ranks", 1)
    print("quiet so far")
    assert store.add("ranks", 2) == 2
