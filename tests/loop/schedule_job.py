"""usage: schedule_job.py FOLDER OPTIONS. Weight i adds up what sample i has weighed."""
import torch  # noqa: I001 (first, so that the spare process serves it)
import json
import os
import sys
from pathlib import Path

from torch.optim import lr_scheduler

import viaduct

OPTIONS, SITE, SAMPLES, EPOCHS = json.loads(sys.argv[2]), os.environ["VIADUCT_SITE"], 48, 2
os.chdir(sys.argv[1])
batch, parts = OPTIONS.get("portions", {}).get(SITE, (2, 1))
model = torch.nn.Linear(SAMPLES, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
idle = [torch.optim.SGD(model.parameters(), lr=1.0) for _ in range(3)]      # only for their rates
log = []
run = viaduct.join(model, state={"optimizer": optimizer, "idle": idle, "log": log})


def new_loader():
    return run.loader(torch.eye(SAMPLES), batch, shuffle=True)


def ahead(batches):
    held = next(batches)
    for each in batches:
        yield held
        held = each
    yield held


def happens(what):
    token = Path(f"{what}-{SITE}-{run.step}")
    if [SITE, run.step] not in OPTIONS.get(what, ()) or token.exists():
        return False
    token.touch()
    return True


loader = None if OPTIONS.get("each_epoch") else new_loader()
total = EPOCHS * (len(loader) if loader else SAMPLES // batch // viaduct.world_size()) // parts
run.state["schedules"] = schedules = [
    lr_scheduler.LambdaLR(idle[0], lambda step: 1 - step / total),
    lr_scheduler.CosineAnnealingLR(idle[1], total), lr_scheduler.OneCycleLR(idle[2], 1.0, total)]
for _ in run.epochs(EPOCHS):
    batches = (new_loader() if loader is None else loader).enumerate()
    for index, rows in ahead(batches) if OPTIONS.get("ahead") else batches:
        if happens("kill"):
            os.kill(os.getpid(), 9)
        if [SITE, run.step] == OPTIONS.get("fail"):
            raise OSError("the test asks for it")
        (-model(rows).mean() / parts).backward()
        if (index + 1) % parts == 0:
            run.average()
            log.append({"progress": run.progress, "rows": rows.argmax(1).tolist(),
                        "rates": [each.param_groups[0]["lr"] for each in idle]})
            optimizer.step()
            optimizer.zero_grad()
            for each in schedules:
                each.step()
run.leave()
if os.environ["RANK"] == "0":
    Path(f"{SITE}.json").write_text(json.dumps({"weights": model.weight[0].tolist(), "log": log}))
