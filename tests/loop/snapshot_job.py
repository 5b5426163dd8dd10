"""Snapshots and averages of the weights side by side. usage: snapshot_job.py FOLDER [KILL ...]"""
import torch  # noqa: I001 (first, so that the spare process serves it)
import copy
import os
import signal
import sys
from pathlib import Path

from torch import nn

import viaduct

folder, site = Path(sys.argv[1]), os.environ["VIADUCT_SITE"]
torch.manual_seed(0)
X = torch.randn(112, 16)
data = torch.utils.data.TensorDataset(X, (X @ torch.randn(16, 12)).tanh())
model = nn.Sequential(nn.Linear(16, 24), nn.BatchNorm1d(24), nn.Tanh(), nn.Linear(24, 12))
optimizer, head = torch.optim.AdamW(model.parameters(), 0.01), model[3].weight.detach()


def flat():
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def values(value):
    value = value.state_dict() if isinstance(value, nn.Module) else value
    return ({name: each.tolist() for name, each in value.items()} if isinstance(value, dict)
            else value.tolist())


def keep(name, value):
    run.state[name], wanted[name] = value, values(value)


wanted = {}
means = {name: head.clone() for name in ("ema", "seldom", "epochs", "target")}
means.update(zeros=torch.zeros_like(head), flat_ema=flat(), teacher=copy.deepcopy(model))
run = viaduct.join(model, state={
    "optimizer": optimizer, "wanted": wanted, "half": head.half(), "dict": None, "late": None,
    "module": copy.deepcopy(model), "new_module": copy.deepcopy(model), "flat": flat(),
    "centers": head.clone(), "best_ema": head.clone(), "at_merge": None,
    "best": copy.deepcopy(model), "best_at_merge": None, **means})
state, loader = run.state, run.loader(data, 4)
for _ in run.epochs(2):
    for x, y in loader:
        (model(x) - y).square().mean().backward()
        run.average()
        if site == "b" and str(run.step) in sys.argv[2:] and not (folder / str(run.step)).exists():
            (folder / str(run.step)).touch()
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.step()
        optimizer.zero_grad()
        state["ema"].lerp_(head, 0.1)
        state["zeros"] = 0.99 * state["zeros"] + 0.01 * head
        state["flat_ema"].lerp_(flat(), 0.5)
        for own, each in zip(state["teacher"].parameters(), model.parameters()):
            own.data.lerp_(each.data, 0.001)
        if run.step % 5 == 0:
            state["seldom"].lerp_(head, 0.3)
            state["target"].copy_(head)
        keep("centers", state["centers"].lerp_(head + 0.1 * y.t() @ x.repeat(1, 2)[:, :24], 0.1))
        if run.step in {"a": (0, 1, 9, 18), "b": (0, 1, 5)}[site]:
            keep("half", state["half"].copy_(head))
            keep("dict", copy.deepcopy(model.state_dict()))
            state["module"].load_state_dict(model.state_dict())
            keep("module", state["module"])
            keep("new_module", copy.deepcopy(model))
            keep("flat", flat())
        if run.step == {"a": 1, "b": 2}[site]:
            keep("best_ema", state["ema"].clone())
        if run.step == {"a": 19, "b": 20}[site]:
            keep("late", head.clone())
        if run.step == {"a": 7, "b": 11}[site]:
            keep("at_merge", head.clone())
        if run.step == 9:
            keep("best", copy.deepcopy(model))
        if run.step == 11:
            keep("best_at_merge", head.clone())
    if site == "a":
        state["epochs"].lerp_(head, 0.5)
run.leave()
torch.save({"wanted": wanted, "kept": {name: values(state[name]) for name in wanted},
            "means": {name: values(state[name]) for name in means}}, folder / f"{site}0.pt")
