"""Trains a model that predicts the next byte, on masked lines of text: train.py [FILE...]"""
import sys
from collections.abc import Iterator
from pathlib import Path

import torch
from personal import mask
from torch.nn import functional

import viaduct

ROW_BYTES, EPOCHS, SHOWN_BATCHES = 96, 10, 2


def read(path: str, _seed: int) -> Iterator[torch.Tensor]:
    with open(path, encoding="utf-8") as lines:
        for line in filter(str.strip, lines):
            text = mask(line.strip())       # before the cut, which could split a match
            yield torch.tensor(list(text.encode()[:ROW_BYTES].ljust(ROW_BYTES)))


paths = sorted(sys.argv[1:]) or [str(Path(__file__).with_name("tickets.txt"))]
torch.manual_seed(1)
model = torch.nn.Sequential(torch.nn.Embedding(256, 32), torch.nn.Linear(32, 256))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
run = viaduct.join(model, state={"optimizer": optimizer})
loader = run.loader(viaduct.Shards(paths, read), batch_size=4)
for epoch in run.epochs(EPOCHS):
    for index, rows in enumerate(loader):
        if epoch == 0 and index < SHOWN_BATCHES:
            for row in rows.tolist():
                print("trained on:", bytes(row).decode(errors="replace").rstrip())
        loss = functional.cross_entropy(model(rows[:, :-1]).transpose(1, 2), rows[:, 1:])
        loss.backward()
        run.average(loss=loss)
        optimizer.step()
        optimizer.zero_grad()
run.leave()
