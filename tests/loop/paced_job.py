"""A small training whose seals come by time, with dice in place of the clock.

usage: paced_job.py FOLDER [WORD ...]
  gpu          site a says that it has a GPU
  steady       no dice: a seal is cheap
  held         the last rank of site a writes no checkpoint before the last step
  frozen       large frozen layers, which change in step 17
  early        a restarted script ends its loop after one step
  SITE:STEP    a kill after that step's update, once
Each site appends the steps of its seals to FOLDER/seals-SITE.
"""
import torch  # noqa: I001 (first, so that the spare process serves it)
import os
import random
import signal
import sys
import threading
from pathlib import Path

import viaduct
from viaduct.loop.checkpoint import manager, pace_policy, storage
from viaduct.loop.state import frozen
from viaduct.loop.stepping import assembly, pace

STEPS = 24
folder, words = Path(sys.argv[1]), sys.argv[2:]
site, rank = os.environ["VIADUCT_SITE"], int(os.environ["RANK"])
dice = random.Random(f"{os.environ.get('VIADUCT_TEST_SEED')} {site} {rank} "
                     f"{os.environ['VIADUCT_INCARNATION']}")
may_write = threading.Event()
wish, seal, write = pace_policy.wish, manager.CheckpointManager.seal, storage.Attempt.make_folder


def diced_wish(costs, is_held):
    steps = 1 if "steady" in words else 100 if "early" in words else dice.randint(2, 4)
    return wish(costs._replace(step_s=1.0, seal_s=0.0099 * steps), is_held)


def noted_seal(self, label, snapshot):
    if rank == 0:
        with open(folder / f"seals-{site}", "a") as file:
            print(label["step"], file=file)
    return seal(self, label, snapshot)


pace_policy.wish, manager.CheckpointManager.seal, pace.FIRST_SEALS = diced_wish, noted_seal, 1
if "gpu" in words:
    assembly.Pace = lambda *given: pace.Pace(*given[:-1], site == "a")
if "held" in words and (site, rank) == ("a", int(os.environ["WORLD_SIZE"]) - 1):
    storage.Attempt.make_folder = lambda *given: may_write.wait() and write(*given)

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1))
if "frozen" in words:       # two, so that each rank writes one
    frozen.SEAL_ALL_BYTES = 1000
    base = torch.nn.Sequential(torch.nn.Linear(4, 2000), torch.nn.Linear(2000, 4))
    model.insert(0, base.requires_grad_(False))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
data = torch.randn(4 * STEPS, 4)
run = viaduct.join(model, state={"optimizer": optimizer})
batches = iter(run.loader(data, 2))
for step in run.steps(STEPS):
    loss = model(next(batches)).square().mean()
    loss.backward()
    run.average(loss=loss)
    optimizer.step()
    optimizer.zero_grad()
    if "frozen" in words and step == 17:
        for layer in base:
            layer.weight.mul_(0.5)
    if step % 3 == 0:
        run.mean(loss)
    token = folder / f"{site}:{step}"
    if token.name in words and rank == 0 and not token.exists():
        token.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if "early" in words and run.resumed:
        break
may_write.set()
run.leave()
