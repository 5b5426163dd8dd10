"""A small training with one mistake to choose. It writes FOLDER/model.pt after its loop.

usage: rehearsed_script.py FOLDER [WORD ...]
"""
import torch  # noqa: I001 (first, so that the spare process serves it)
import atexit
import copy
import os
import sys
import time
from pathlib import Path

import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import viaduct

folder, words = Path(sys.argv[1]), sys.argv[2:]
if "mesh" in words and os.environ["WORLD_SIZE"] != "3":
    raise SystemExit("this mesh needs three ranks")
torch.manual_seed(time.time_ns() % 2**32 if "clock" in words else 0)
X = torch.randn(192, 8)
Y = (X @ torch.randn(8, 3)).argmax(1)
model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.2), nn.Linear(16, 3))
average = copy.deepcopy(model).requires_grad_(False)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1000)
scaler = torch.amp.GradScaler("cpu")
noise = torch.Generator().manual_seed(1)
my = {"seconds": 0.0, "epochs": 0}
state = {"optimizer": optimizer, "schedule": schedule, "scaler": scaler, "noise": noise,
         "average": average, "my": my}
run = viaduct.join(model, state={name: state[name] for name in state if name not in words})
jitter = torch.Generator().manual_seed(2) if "augment" in words else None


def augmented(rows):
    x, y = torch.utils.data.default_collate(rows)
    return x + 0.1 * torch.randn(x.shape, generator=jitter), y


loader = run.loader(TensorDataset(X, Y), 24 // run.world_size, shuffle=True,
                    collate_fn=augmented if "augment" in words else None)


def prefetched(batches):
    ahead = None
    for batch in batches:
        if ahead is not None:
            yield ahead
        ahead = batch
    yield ahead


if "break" in words:
    atexit.register((folder / "model.pt").touch)
it = epochs_done = 0
for epoch in run.epochs(2 if "short" in words else 50):
    began, hidden = time.monotonic(), torch.zeros(3)
    for x, y in prefetched(loader) if "prefetch" in words else loader:
        if "counter" in words:
            optimizer.param_groups[0]["lr"] = 0.02 / (1 + it)
        if "epochs" in words:
            optimizer.param_groups[0]["weight_decay"] = 0.01 * epochs_done
        if "unset" in words and run.step == 0:
            first = y
        if "unset" in words:
            assert len(first)
        if "raise" in words and run.step == 2:
            raise OSError("the disk is on fire")
        scores = model(x + 0.1 * torch.randn(x.shape, generator=noise))
        if "hidden" in words:
            scores = scores + hidden
            hidden = scores.detach().mean(0)
        loss = F.cross_entropy(scores, y)
        scaler.scale(loss).backward()
        run.average(loss=loss)
        scaler.step(optimizer)
        scaler.update()
        schedule.step()
        optimizer.zero_grad()
        for mean, weight in zip(average.parameters(), model.parameters()):
            mean.lerp_(weight.detach(), 0.1)
        it += 1
        if "limit" in words and it == 1000:
            break
    my["seconds"] += time.monotonic() - began       # differs in any two runs, and is harmless
    my["epochs"] = epochs_done = epochs_done + 1 if "epochs" in words else epoch + 1
    if "break" in words:
        break
torch.save(model.state_dict(), folder / "model.pt")
run.leave()
