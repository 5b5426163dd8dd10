"""Shards across sites, and ends its first step only when the run has said so."""
import os
import sys
import time

from torch.distributed.fsdp import fully_shard

from viaduct.torchrun.gradients import meter

meter.PATIENCE_S = 0.3
from common import loss, net  # noqa: E402

loss(fully_shard(net()), 0)
while not os.path.exists(sys.argv[1]):
    time.sleep(0.05)
