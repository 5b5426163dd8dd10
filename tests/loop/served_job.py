"""As hub_job.py, with a model that a registry accepts: served_job.py GATES STEPS."""
import os
import sys
import time
from pathlib import Path

import torch

import viaduct

gates, steps = Path(sys.argv[1]), int(sys.argv[2])
torch.manual_seed(0)
model = torch.nn.Linear(4, 2)
data = torch.utils.data.TensorDataset(torch.randn(200, 4), torch.arange(200) % 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run = viaduct.join(model, state={"optimizer": optimizer})
run.export(eval=data)
batches = iter(run.loader(data, batch_size=4))
for step in run.steps(steps):
    while (gates / f"hold-{step}").exists():
        (gates / f"at-{step}-{run.site}").write_text(str(os.getpid()))
        time.sleep(0.05)
    x, y = next(batches)
    loss = torch.nn.functional.cross_entropy(model(x), y) * len(run.site)   # sites must differ
    loss.backward()
    run.average(loss=loss)
    optimizer.step()
    model.zero_grad()
run.leave()
