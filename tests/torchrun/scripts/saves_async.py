"""saves_async.py RUN/ckpt [CHECKPOINT]: saves in the background, and dies once there is a copy."""
import glob
import os
import signal
import sys
import time

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

dist.init_process_group("gloo")
if len(sys.argv) > 2:
    state = {f"of{rank}": torch.zeros(1) for rank in range(2)}
    dcp.load(state, checkpoint_id=sys.argv[2])
    print("resumes from", sys.argv[2], "with", [float(each) for each in state.values()])
    sys.exit()
weight, group = torch.nn.Parameter(torch.zeros(1)), dist.new_group()
weight.grad, optimizer = torch.ones(1), torch.optim.SGD([weight], lr=1)
update = torch.compile(lambda: optimizer.step(), backend="eager")
for step in range(1, 1000):
    dist.all_reduce(torch.ones(1))
    update()
    if step == 3:
        dcp.async_save({f"of{dist.get_rank()}": weight.data}, checkpoint_id="out/step-3",
                       process_group=group)
    if dist.get_rank() == 0 and glob.glob(f"{sys.argv[1]}/*/step-*"):
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(0.05)
