"""A small image classifier under torchrun. As export.script it gives the model and its data.

In a recovery run each rank notes its samples in $NOTES, and waits halfway while NOTES/hold exists.
"""
import os
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

SAMPLES, BATCH, HOLD_AFTER_BATCHES = 256, 16, 20


class Stripes(torch.utils.data.Dataset):
    """The class is the direction of the stripes. Sorted by class."""

    def __init__(self, seed, notes=False):
        self.x = torch.randn(SAMPLES, 1, 8, 8, generator=torch.Generator().manual_seed(seed))
        self.x[:SAMPLES // 2, :, ::2] += 2
        self.x[SAMPLES // 2:, :, :, ::2] += 2
        self.notes, self.count = notes, 0

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        # The recovery's loop has taken VIADUCT_SHRINK away.
        if self.notes and "RANK" in os.environ and "VIADUCT_SHRINK" not in os.environ:
            notes, self.count = Path(os.environ["NOTES"]), self.count + 1
            rank = os.environ["VIADUCT_SITE"] + os.environ["RANK"]
            with (notes / f"read-{rank}").open("a") as file:
                print(index, file=file)
            while self.count > HOLD_AFTER_BATCHES * BATCH and (notes / "hold").exists():
                (notes / f"held-{os.getpid()}").touch()
                time.sleep(0.05)
        return self.x[index], int(index >= SAMPLES // 2)


def net(width=16):
    return nn.Sequential(nn.Conv2d(1, width, 3), nn.BatchNorm2d(width), nn.ReLU(),
                         nn.Conv2d(width, 2 * width, 3), nn.ReLU(), nn.AdaptiveAvgPool2d(1),
                         nn.Flatten(), nn.Linear(2 * width, 2))


def export():
    # As a program would divide it. Each rank of the recovery must still get its own part of all.
    data = Stripes(0, notes=True)
    assert "WORLD_SIZE" not in os.environ
    return {"model": net(), "eval": DataLoader(Stripes(1), 64), "student": lambda: net(4),
            "train": DataLoader(data, BATCH, sampler=DistributedSampler(data, 2, 0))}


def main():
    torch.distributed.init_process_group("gloo")
    torch.manual_seed(0)
    model, data = nn.parallel.DistributedDataParallel(net()), Stripes(0)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    sampler = DistributedSampler(data)
    os.makedirs("out", exist_ok=True)
    for epoch in range(3):
        sampler.set_epoch(epoch)
        for x, y in DataLoader(data, BATCH, sampler=sampler):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
        if torch.distributed.get_rank() == 0:
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()},
                       f"out/epoch-{epoch}.pt")


if __name__ == "__main__":
    main()
