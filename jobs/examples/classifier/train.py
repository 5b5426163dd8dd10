"""Trains a classifier of Fashion-MNIST. usage: torchrun --nproc-per-node=2 train.py [--resume]"""
from __future__ import annotations

import argparse
import gzip
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

DATA = Path("/usr/share/datasets/fashion-mnist")    # Debian's package dataset-fashion-mnist
SAVE = Path("out/last.pt")


def fashion_mnist(part: str) -> TensorDataset:
    """part: "train", or "t10k" for the test images."""
    def read(name: str, header_bytes: int) -> torch.Tensor:
        content = gzip.decompress((DATA / f"{part}-{name}-ubyte.gz").read_bytes())
        return torch.tensor(np.frombuffer(content, np.uint8, offset=header_bytes))

    images = read("images-idx3", 16).view(-1, 1, 28, 28) / 255
    return TensorDataset(images, read("labels-idx1", 8).long())


class Classifier(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.features = nn.Sequential(
            nn.Conv2d(1, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU(), nn.MaxPool2d(2),
            nn.Conv2d(16, 32, 3, padding=1), nn.BatchNorm2d(32), nn.ReLU(), nn.MaxPool2d(2))
        self.head = nn.Sequential(nn.Linear(32 * 7 * 7, 128), nn.ReLU(), nn.Linear(128, 10))

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return self.head(self.features(images).flatten(1))


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--resume", action="store_true", help=f"continue from {SAVE}")
    args = parser.parse_args()

    dist.init_process_group("gloo")
    is_first_rank = dist.get_rank() == 0
    torch.manual_seed(0)
    data = fashion_mnist("train")
    sampler: DistributedSampler = DistributedSampler(data)
    loader = DataLoader(data, batch_size=128, sampler=sampler)
    model = nn.parallel.DistributedDataParallel(Classifier())
    optimizer = torch.optim.AdamW(model.parameters())
    schedule = torch.optim.lr_scheduler.OneCycleLR(
        optimizer, max_lr=0.005, total_steps=args.epochs * len(loader))

    done = 0
    if args.resume:
        saved = torch.load(SAVE)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        schedule.load_state_dict(saved["schedule"])
        done = saved["epochs"]
        if is_first_rank:
            print(f"resumed from {SAVE} after epoch {done}", flush=True)

    for epoch in range(done, args.epochs):
        sampler.set_epoch(epoch)
        total_loss = 0.0
        for images, labels in loader:
            loss = nn.functional.cross_entropy(model(images), labels)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
            total_loss += loss.item()
        if is_first_rank:
            SAVE.parent.mkdir(exist_ok=True)
            torch.save({"epochs": epoch + 1, "model": model.state_dict(),
                        "optimizer": optimizer.state_dict(), "schedule": schedule.state_dict()},
                       SAVE)
            print(f"epoch {epoch + 1} of {args.epochs}: loss {total_loss / len(loader):.3f}, "
                  f"saved {SAVE}", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
