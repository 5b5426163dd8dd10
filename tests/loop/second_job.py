"""A small classifier. In the middle of its recovery run it waits while GATES/hold exists."""
import os
import sys
import time
from pathlib import Path

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

import viaduct

GATES = Path(sys.argv[1])
RECOVERS = ("teacher" in os.environ.get("VIADUCT_SHRINK", "")
            and os.environ.get("VIADUCT_PHASE") != "export")
HOLD_AFTER_STEPS = 20
steps = []
register_optimizer_step_post_hook(lambda *_: steps.append(1))


class Points(torch.utils.data.Dataset):
    def __init__(self):
        self.x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))

    def __len__(self):
        return len(self.x)

    def __getitem__(self, i):
        if RECOVERS and len(steps) >= HOLD_AFTER_STEPS and (GATES / "hold").exists():
            (GATES / f"held-{os.getpid()}").touch()
            while (GATES / "hold").exists():
                time.sleep(0.02)
        return self.x[i], int(self.x[i, 0] > 0)


torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 32), torch.nn.ReLU(), torch.nn.Linear(32, 32),
                            torch.nn.ReLU(), torch.nn.Linear(32, 2))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
run = viaduct.join(model, state={"optimizer": optimizer})
run.export(eval=Points())
loader = run.loader(Points(), batch_size=8)
for _ in run.epochs(4):
    for x, y in loader:
        loss = torch.nn.functional.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        run.average(loss=loss)
        optimizer.step()
run.leave()
