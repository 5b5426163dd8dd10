"""Ends with batches that no step has trained: untrained_job.py KIND STEPS. A pass has 11 batches.

`ahead` reads three batches ahead, and `ahead_steps` does so in run.steps(). Site b is killed once.
`rest` accumulates two batches in each of STEPS epochs. `merge` evaluates inside an accumulation.
`skip` skips the first batch of the last of STEPS epochs, and leaves after four more.
"""
import collections
import os
import signal
import sys
from pathlib import Path

import torch

import viaduct
from viaduct.adapter import Hooks

kind, steps = sys.argv[1], int(sys.argv[2])
model = torch.nn.Linear(1, 1)
run = viaduct.join(model, state={"batches": 0})
loader = run.loader(torch.ones(44, 1), batch_size=2)
killed = Path(os.environ["VIADUCT_RUN"], "killed")


def ahead():
    held = collections.deque()
    for batch in loader:
        held.append(batch)
        if len(held) > 3:
            yield held.popleft()
    yield from held


def train(batch, parts=1):
    model(batch).sum().backward()
    run.state["batches"] += 1
    if run.state["batches"] % parts == 0:
        run.average(loss=1.0)
        model.zero_grad()


if kind == "ahead_steps":
    for _, batch in zip(run.steps(steps), ahead()):
        train(batch)
elif kind == "ahead":
    for _ in run.epochs(2):
        for batch in ahead():
            if (run.site, run.step) == ("b", 4) and not killed.exists():
                killed.touch()
                os.kill(os.getpid(), signal.SIGKILL)
            train(batch)
            if run.state["batches"] == steps:
                break
elif kind == "skip":
    for epoch in run.epochs(steps):
        # With a generator, only an earlier pass shows that it holds no batch.
        for index, batch in enumerate((each for each in loader) if steps > 1 else loader):
            if (epoch, index) != (steps - 1, 0):
                train(batch)
            if (epoch, index) == (steps - 1, 4):
                break
else:
    for _ in run.epochs(steps):
        for batch in loader:
            train(batch, 2)
            if kind == "merge" and run.state["batches"] == 9:
                Hooks(run).end_round()
                break
run.mean(0.0)       # commits the newest seal
run.leave()
os._exit(0)     # to unload PyTorch costs a CPU second
