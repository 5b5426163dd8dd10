"""An own loop that uses only what 22b4dc13 offered: own_loop_job.py FOLDER DATA HOLD.

Site b writes FOLDER/fault-0 in step HOLD, and waits there unless that file existed.
"""
import sys
import time
from pathlib import Path

import torch

import viaduct

folder, kind, hold = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])
rows = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
model = torch.nn.Sequential(torch.nn.Linear(4, 64), torch.nn.BatchNorm1d(64), torch.nn.Dropout(),
                            torch.nn.Linear(64, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
run = viaduct.join(model, state={"optimizer": optimizer, "schedule": schedule})
data = viaduct.Shards(range(4), lambda shard, _: rows[shard::4]) if kind == "shards" else rows
loader = run.loader(data, batch_size=4, shuffle=True)
for _ in run.epochs(2):
    for x in loader:
        if (run.site, run.step) == ("b", hold) and not (folder / "fault-0").exists():
            (folder / "fault-0").touch()
            time.sleep(600)
        loss = (model(x) - x[:, :1]).square().mean()
        loss.backward()
        run.average(loss=loss)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
run.leave()
