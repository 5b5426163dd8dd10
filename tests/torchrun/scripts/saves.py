"""Each rank overwrites its own file every 5 steps, with a barrier inside the save.

saves.py GATES [--resume]. A file in GATES orders a fault, once: kill-STEP or wait-STEP.
"""
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank, gates, out = dist.get_rank(), Path(sys.argv[1]), Path("out")
weights = [torch.nn.Parameter(torch.zeros(300_000)) for _ in range(2)]
optimizers, first = [torch.optim.SGD([each], lr=1) for each in weights], 0
if rank == 0:
    out.mkdir(exist_ok=True)
dist.barrier()
if "--resume" in sys.argv:
    states = [torch.load(out / f"rank{each}.pt") for each in range(dist.get_world_size())]
    (first,) = {state["step"] for state in states}
    weights[0].data = states[rank]["weights"]
print("begins at", first, flush=True)
with open(out / f"progress{rank}.txt", "a") as log:
    for step in range(first + 1, 21):
        weights[0].grad = torch.ones_like(weights[0])
        dist.all_reduce(weights[0].grad)
        for optimizer in optimizers:
            optimizer.step()
        print("a secret loss", file=log, flush=True)
        while (gates / f"wait-{step}").exists():
            time.sleep(0.05)
        for writer in range(dist.get_world_size()) if step % 5 == 0 else ():
            if writer:
                dist.barrier()
            if writer == rank:
                torch.save({"step": step, "weights": weights[0].data}, out / f"rank{rank}.pt")
                if rank == dist.get_world_size() - 1 and (gates / f"kill-{step}").exists():
                    (gates / f"kill-{step}").unlink()
                    os.truncate(out / f"rank{rank}.pt", 1000)
                    os.kill(os.getpid(), signal.SIGKILL)
print("ends with", int(weights[0][0]), flush=True)
dist.destroy_process_group()
