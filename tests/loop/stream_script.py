"""Counts the rows of three kinds of data in its weights. usage: FOLDER [SITE:EPOCH:BATCH]...

The site kills itself once, after it has taken that batch. If FOLDER/away exists, it stays away
until the other site has made three steps without it.
"""
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch

import viaduct

ROWS = 80


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(torch.randperm(ROWS).tolist())


def read(shard, seed):
    return [shard[i] for i in torch.randperm(len(shard))]


folder = Path(sys.argv[1])
while (folder / "away").exists() and any(folder.glob("b:*")):
    time.sleep(0.05)
model = torch.nn.Embedding.from_pretrained(torch.zeros(ROWS, 2), freeze=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1, maximize=True)
run = viaduct.join(model, state={"optimizer": optimizer})
shards = run.loader(viaduct.Shards([range(60), range(60, 67), range(67, ROWS)], read), 4, True,
                    lookahead=4)
loaders = [shards, shards, run.loader(Stream(), 4), run.loader(range(ROWS), 4, True)]
steps_alone = 0
for epoch in run.epochs(len(loaders)):
    for index, rows in loaders[epoch].enumerate():
        place = f"{run.site}:{epoch}:{index}"
        if place in sys.argv[2:] and not (folder / place).exists():
            (folder / place).touch()
            os.kill(os.getpid(), signal.SIGKILL)
        # The second column depends on the step in which a row came.
        (model(rows) @ torch.tensor([1.0, run.step + torch.rand(()).item()])).sum().backward()
        run.average(count=run.rank == 0)        # a sum, not a mean
        optimizer.step()
        optimizer.zero_grad()
        steps_alone += run.world_size == 1
        if run.world_size == 1 and steps_alone >= 3:
            (folder / "away").unlink(missing_ok=True)
            time.sleep(0.3)     # lets the other site come back within this epoch
(folder / f"{run.site}.json").write_text(json.dumps(model.weight.T.tolist()))
run.leave()
