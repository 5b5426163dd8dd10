"""usage: position_job.py GATES ROWS. Site b accumulates three batches, by the loader's position.

It holds as hub_job.py does. Weight i shows whether row i was trained.
"""
import os
import sys
import time
from pathlib import Path

import torch

import viaduct

gates, rows = Path(sys.argv[1]), int(sys.argv[2])
model = torch.nn.ParameterDict({"w": torch.nn.Parameter(torch.zeros(rows))})
run = viaduct.join(model)
loader, count = run.loader(range(rows), batch_size=1), 3 if run.site == "b" else 1
for _ in run.epochs(1):
    for batch in loader:
        while (gates / f"hold-{run.step}").exists():
            (gates / f"at-{run.step}-{run.site}").write_text(str(os.getpid()))
            time.sleep(0.05)
        (model["w"][batch].mean() / count).backward()
        if loader.position % count == 0 or not loader.has_next():
            run.average()
            with torch.no_grad():
                model["w"] += model["w"].grad
            model.zero_grad()
run.leave()
assert model["w"].all()
os._exit(0)     # to unload PyTorch costs a CPU second
