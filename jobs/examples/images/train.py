"""Fine-tunes resnet18 on photos/train/CLASS/*.jpg. usage: train.py EPOCHS"""
from __future__ import annotations

import sys
from pathlib import Path

import timm
import torch
import torch.nn.functional as F
from photos import pixels

import viaduct

MODEL = "resnet18.a1_in1k"
PHOTOS = Path(__file__).with_name("photos")
CLASSES = (PHOTOS / "classes.txt").read_text().splitlines()
EPOCHS = int(sys.argv[1])


def load(folder: str) -> list[tuple[torch.Tensor, int]]:
    return [(torch.from_numpy(pixels(path)), CLASSES.index(path.parent.name))
            for path in sorted((PHOTOS / folder).glob("*/*.jpg"))]


torch.manual_seed(1)
model = timm.create_model(MODEL, pretrained=True, num_classes=len(CLASSES))
optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3, fused=True)

run = viaduct.join(model, state={"optimizer": optimizer})
run.export(eval=load("test"))
loader = run.loader(load("train"), batch_size=32, shuffle=True)
run.state["schedule"] = schedule = torch.optim.lr_scheduler.CosineAnnealingLR(
    optimizer, EPOCHS * len(loader))
for _ in run.epochs(EPOCHS):
    for x, y in loader:
        loss = F.cross_entropy(model(x), y)
        loss.backward()
        run.average(loss=loss)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
run.leave()
