"""Saves as trainers do: saves_series.py GATES [CHECKPOINT].

Each start has a folder with its time. Each rank writes its part of a save into a temporary folder,
which rank 0 renames, links and later deletes. The ranks have uneven inputs, and share their logs.
The file GATES/wait-EPOCH holds them inside that epoch.
"""
import json
import os
import shutil
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank, size, gates = dist.get_rank(), dist.get_world_size(), Path(sys.argv[1])
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer, first = torch.optim.SGD(model.parameters(), lr=0.01), 0
generator, names = torch.Generator().manual_seed(rank), [f"out/{time.time_ns()}"]
if sys.argv[2:]:
    first, weights = torch.load(f"{sys.argv[2]}/model.pt")
    model.load_state_dict(weights)
    generator.set_state(torch.load(f"{sys.argv[2]}/rng{rank}.pt"))
print("begins at", first, flush=True)
dist.broadcast_object_list(names)
out = Path(names[0])
if rank == 0:
    out.mkdir(parents=True)
dist.barrier()
for epoch in range(first + 1, 7):
    with model.join():
        for step in range(3 + 5 * (size - 1 - rank)):
            optimizer.zero_grad()
            model(torch.randn(4, generator=generator)).square().sum().backward()
            optimizer.step()
            if rank == 0:
                (out / "progress.json").write_text(json.dumps([epoch, step]))
            while step == 2 and (gates / f"wait-{epoch}").exists():
                time.sleep(0.05)
    for name in "train.log", "epochs.jsonl":
        with open(out / name, "a") as log:
            print([epoch, rank], file=log)
    made = out / f"tmp-checkpoint-{epoch}"
    made.mkdir(exist_ok=True)
    torch.save(generator.get_state(), made / f"rng{rank}.pt")
    if rank == size - 1:
        torch.save((epoch, model.state_dict()), made / "model.pt")
    dist.barrier()
    if rank == 0:
        assert len((out / "epochs.jsonl").read_text().splitlines()) == (epoch - first) * size
        made.rename(out / f"checkpoint-{epoch}")
        (out / "last").unlink(missing_ok=True)
        (out / "last").symlink_to(f"checkpoint-{epoch}")
        shutil.rmtree(out / f"checkpoint-{epoch - 2}", ignore_errors=True)
print("ends with", model.module.weight.tolist(), flush=True)
dist.destroy_process_group()
os._exit(0)  # to unload PyTorch costs a CPU second
