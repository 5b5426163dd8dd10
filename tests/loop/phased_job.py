"""Two phases: epochs over the script's own loader with a layer that thaws, then steps.

usage: phased_job.py FOLDER [PLACE:STEP ...]    site b is killed once at each of these places
"""
import torch  # noqa: I001 (first, so that the spare process serves it)
import os
import signal
import sys
from pathlib import Path

from torchdata.stateful_dataloader import StatefulDataLoader

import viaduct

folder = Path(sys.argv[1])


def fault(place):
    token = folder / f"{place}:{run.step}"
    if run.site == "b" and token.name in sys.argv and not token.exists():
        token.touch()
        if place == "forget":
            job = Path(os.environ["VIADUCT_RUN"], "state/job").read_text().split()[0]
            for path in Path("/dev/shm").glob(f"viaduct-{job}-b-seal*"):
                path.unlink()
        os.kill(os.getpid(), signal.SIGKILL)


def learn(x):
    loss = (model(x) - x.sum(1, keepdim=True)).square().sum()
    loss.backward()
    return loss.item()


def update(count):
    run.average(count=count)
    fault("update")
    optimizer.step()
    optimizer.zero_grad()


torch.manual_seed(0)
data = torch.randn(24, 4)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.1), torch.nn.Linear(8, 1))
model[0].requires_grad_(False)
optimizer = torch.optim.Adam(model[2].parameters(), lr=0.05)
run = viaduct.join(model, state={"optimizer": optimizer})
torch.manual_seed(1 + run.rank)
run.state["loader"] = loader = StatefulDataLoader(data[run.rank::run.world_size], batch_size=4)
for epoch in run.epochs(5):
    if epoch == 1:
        optimizer.add_param_group({"params": model[0].requires_grad_().parameters(), "lr": 0.01})
    losses = []
    for x in run.batches(loader):
        losses.append(learn(x))
        update(len(x))
    print(max(losses))      # raises for an epoch without batches
    fault("epoch")
    if epoch == 2:
        break
size = int(run.mean(3 + 2 * run.rank))
for _ in run.steps(13 - run.step):
    for _ in range(2):
        learn(torch.randn(size + run.rank, 4))
    update(2 * (size + run.rank))
if "forget:13" in sys.argv:
    from viaduct.loop.checkpoint.manager import CheckpointManager
    save = CheckpointManager.save
    CheckpointManager.save = lambda *given: (fault("forget"), save(*given))[1]
run.leave()
