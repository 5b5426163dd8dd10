"""Trains a small ResNet on Fashion-MNIST (Debian package dataset-fashion-mnist).

viaduct run spec.yaml     trains over two sites
python3 train.py          trains in one process
"""
import gzip
import os

import torch
import torch.nn as nn
import torch.nn.functional as F
from torch.utils.data import DataLoader, TensorDataset

import viaduct

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
if torch.cuda.is_available():
    torch.cuda.set_device(int(os.environ.get("LOCAL_RANK", 0)))
torch.manual_seed(1)


def load(kind: str) -> TensorDataset:
    """Images (count, 1, 28, 28) from 0 to 1, and labels (count,)."""
    parts = []
    for name, header in (("images-idx3", 16), ("labels-idx1", 8)):
        with gzip.open(f"/usr/share/datasets/fashion-mnist/{kind}-{name}-ubyte.gz") as file:
            parts.append(torch.frombuffer(bytearray(file.read()[header:]), dtype=torch.uint8))
    return TensorDataset(parts[0].view(-1, 1, 28, 28) / 255, parts[1].long())


class Residual(nn.Module):
    def __init__(self, inputs: int, outputs: int, stride: int):
        super().__init__()
        self.path = nn.Sequential(
            nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.BatchNorm2d(outputs),
            nn.ReLU(), nn.Conv2d(outputs, outputs, 3, 1, 1, bias=False), nn.BatchNorm2d(outputs))
        self.shortcut = nn.Identity() if inputs == outputs else nn.Sequential(
            nn.Conv2d(inputs, outputs, 1, stride, bias=False), nn.BatchNorm2d(outputs))

    def forward(self, x):
        return F.relu(self.path(x) + self.shortcut(x))


model = nn.Sequential(
    nn.Conv2d(1, 16, 3, 2, 1, bias=False), nn.BatchNorm2d(16), nn.ReLU(),
    Residual(16, 16, 1), Residual(16, 32, 2), Residual(32, 64, 2),
    nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10)).to(DEVICE)
data = load("train")
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=5e-4,
                            nesterov=True)

run = viaduct.join(model, state={"optimizer": optimizer})
loader = run.loader(data, batch_size=64, shuffle=True)


def rate(step: int) -> float:
    """Up for a third of the epoch, then down. The epoch grows longer if a site leaves."""
    done = (step + 1) / (len(loader) + 1)
    return max(min(3 * done, 1.5 * (1 - done)), 0.0)


run.state["schedule"] = schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, rate)
for _ in run.epochs(1):
    for x, y in loader:
        loss = F.cross_entropy(model(x.to(DEVICE)), y.to(DEVICE))
        loss.backward()
        run.average(loss=loss)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
run.leave()

if run.rank == 0:
    model.eval()
    tests = DataLoader(load("t10k"), batch_size=500)
    with torch.no_grad():
        right = sum((model(x.to(DEVICE)).argmax(1).cpu() == y).sum().item() for x, y in tests)
    print(f"accuracy on 10,000 test images: {right / 10000:.4f}")
