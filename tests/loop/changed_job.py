"""A script that test_changed_runs.py resumes with other arguments, each of the form KEY=NUMBER."""
import json
import os
import sys
from pathlib import Path

import torch
from torch import nn

import viaduct

given = {"steps": 6, "rate": 0.01, "thaw": 0, "seed": 1, "samples": 96, "width": 4, "ema": 0,
         "die": -1, "fail": -1}
given.update((word.split("=")[0], json.loads(word.split("=")[1])) for word in sys.argv[1:])
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(1, given["width"]), nn.Tanh(), nn.Linear(given["width"], 1))
model[0].requires_grad_(bool(given["thaw"]))
first = model[0].weight.detach().clone()
optimizer = torch.optim.Adam([p for p in model.parameters() if p.requires_grad], given["rate"])
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
read = []
state = {"optimizer": optimizer, "schedule": schedule, "read": read}
if given["ema"]:
    state["ema"] = torch.optim.swa_utils.AveragedModel(model)
run = viaduct.join(model, state=state)
loader = run.loader(range(given["samples"]), batch_size=4, shuffle=True, seed=given["seed"])
batches = iter(loader)
folder = Path(os.environ["VIADUCT_RUN"])
for step in run.steps(given["steps"]):
    if step == given["die"] and run.rank == 0 and not (folder / "died").exists():
        (folder / "died").touch()
        os.kill(os.getpid(), 9)
    if step == given["fail"]:
        raise viaduct.ViaductError("the test asks for it")
    rows = next(batches)
    read += rows.tolist()
    x = rows[:, None] / 100
    (model(x) - x.square()).square().mean().backward()
    run.average()
    optimizer.step()
    optimizer.zero_grad()
    schedule.step()
    if given["ema"]:
        state["ema"].update_parameters(model)
own = folder / f"rank-{run.rank}.json"      # the ranks of a site have read different samples
own.write_text(json.dumps({
    "read": read, "rate": optimizer.param_groups[0]["lr"],
    "thawed": not torch.equal(first, model[0].weight),
    "averaged": int(state["ema"].n_averaged) if given["ema"] else 0,
    "average": state["ema"].module[2].bias.item() if given["ema"] else None,
    "moments": [optimizer.state[p]["exp_avg_sq"].tolist()
                for p in optimizer.param_groups[0]["params"]]}))
own.replace(folder / f"result-{run.site}.json")
run.leave()
