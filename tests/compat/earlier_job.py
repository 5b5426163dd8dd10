"""One training in the earlier interface and ported: earlier_job.py earlier|ported KIND OUT.

All samples are equal, so the weights depend on neither their order nor their division.
"""
import copy
import os
import signal
import sys
from pathlib import Path

import torch

import viaduct

is_earlier, kind, out = sys.argv[1] == "earlier", sys.argv[2], sys.argv[3]
EPOCHS, EPOCH_STEPS, BATCH = 3, 4, 4
torch.manual_seed(0)
data = [{"x": torch.randn(6, 4)}] * (EPOCH_STEPS * BATCH - (kind == "sgd"))


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.base = torch.nn.Linear(4, 300).requires_grad_(False)
        self.body = torch.nn.Linear(300, 300)       # more than one block of a checkpoint
        self.gain = torch.nn.Parameter(torch.tensor(0.5))
        self.register_buffer("table", torch.tensor([[-3, 70000]]))
        self.register_buffer("wide", torch.tensor([0.25, 2], dtype=torch.float64))

    def forward(self, x):
        y = self.body(self.base(x).tanh()).tanh().mean(-1) * self.gain
        return {"loss": (y - x[..., 0]).square().mean()}


def die_if_asked(place):
    order = Path(out).with_name(f"die-{place}")
    if not is_earlier and run.site == "a" and order.exists():
        order.unlink()
        os.kill(os.getpid(), signal.SIGKILL)


model = Net()
if not is_earlier:      # only the checkpoint can bring these back
    for tensor in model.body.weight.data, model.table, model.wide:
        tensor.zero_()
result = {"model": model}
if kind == "trainer":
    import transformers
    arguments = transformers.TrainingArguments(
        f"{out}.files", max_steps=EPOCHS * EPOCH_STEPS, per_device_train_batch_size=2,
        learning_rate=1e-3, use_cpu=True, report_to=[], save_strategy="no", disable_tqdm=True)
    trainer = (transformers.Trainer if is_earlier else viaduct.adapt(transformers.Trainer))(
        model, arguments, train_dataset=data,
        callbacks=[viaduct.TrainerCallback()] if is_earlier else [])
    trainer.train()
else:
    groups = [{"params": model.body.parameters()}, {"params": [model.gain], "lr": 0.02}]
    options, state = {}, {}
    if kind in ("sgd", "steps"):
        optimizer = torch.optim.SGD(groups, lr=0.5, momentum=0.9)
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
        options["ignore_frozen_params"] = True
    else:
        optimizer = torch.optim.AdamW(groups)
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1e-3, EPOCHS * EPOCH_STEPS,
                                                       cycle_momentum=kind != "local")
    scaler = torch.amp.GradScaler("cpu", growth_interval=2, enabled=kind == "adamw")
    if kind == "adamw":
        result["teacher"] = state["teacher"] = torch.optim.swa_utils.AveragedModel(Net())
        result["ema"] = options["ema"] = state["ema"] = torch.optim.swa_utils.AveragedModel(model)
    run = (viaduct.join(model, optimizer, samples=len(data), **options) if is_earlier else
           viaduct.join(model, state={"optimizer": optimizer, "scaler": scaler, **state}))
    loader = run.loader(data, batch_size=2)
    in_steps = kind == "steps" and not is_earlier
    for index in (run.epochs() if is_earlier else
                  run.steps(EPOCHS * EPOCH_STEPS) if in_steps else run.epochs(EPOCHS)):
        for batch in [next(iter(loader))] if in_steps else loader:
            die_if_asked(f"in-step-{run.step}")
            if (kind, run.step) == ("local", 10):   # the interfaces end the last round differently
                result["model"] = copy.deepcopy(model)
            if "ema" in result:
                result["ema"].update_parameters(model)
            scaler.scale(model(**batch)["loss"]).backward()
            if not is_earlier:
                run.average()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            if kind in ("adamw", "local"):
                schedule.step()
        if kind in ("sgd", "steps") and (not in_steps or (index + 1) % EPOCH_STEPS == 0):
            schedule.step()
            optimizer.param_groups[0]["lr"] *= 0.7
        die_if_asked(f"after-epoch-{index}")
    run.leave(**{"module": model.base, "inputs": lambda batch: (batch["x"],)} if is_earlier else {})
    result["scaler"] = scaler
with open(out, "wb") as file:       # the sites write the same bytes
    torch.save({key: value.state_dict() for key, value in result.items()}, file)
