"""A job of shrink.py: fine-tunes resnet18 on Fashion-MNIST at 28 x 28."""
from __future__ import annotations

import gzip
from pathlib import Path

import timm
import torch

import viaduct

DATA = Path("/usr/share/datasets/fashion-mnist")
EPOCHS, BATCH = 3, 250


def read(part: str) -> torch.utils.data.TensorDataset:
    images, labels = (torch.frombuffer(bytearray(gzip.decompress(
        (DATA / f"{part}-{name}-ubyte.gz").read_bytes())), dtype=torch.uint8, offset=offset)
        for name, offset in (("images-idx3", 16), ("labels-idx1", 8)))
    return torch.utils.data.TensorDataset((images.view(-1, 1, 28, 28) / 255 - 0.286) / 0.353,
                                          labels.long())


torch.manual_seed(1)
train = read("train")
model = timm.create_model("resnet18.a1_in1k", pretrained=True, in_chans=1, num_classes=10)
model = model.to(memory_format=torch.channels_last)
optimizer = torch.optim.AdamW(model.parameters(), weight_decay=0.05, fused=True)
schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 4e-3, pct_start=0.15,
                                               total_steps=EPOCHS * len(train) // BATCH)
run = viaduct.join(model, state={"optimizer": optimizer, "schedule": schedule})
run.export(eval=read("t10k"))
loader = run.loader(train, batch_size=BATCH, shuffle=True)
for _ in run.epochs(EPOCHS):
    for x, y in loader:
        with torch.autocast("cpu", torch.bfloat16, enabled=torch.cpu._is_avx512_bf16_supported()):
            loss = torch.nn.functional.cross_entropy(model(x), y)
        loss.backward()
        run.average(loss=loss)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
run.leave()
