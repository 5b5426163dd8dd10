"""usage: unequal_job.py FOLDER KIND SIZE COUNT [FAILING_STEP]. Site b computes half as fast as a.

SIZE and COUNT are expressions, as the advice gives them. The clock is the script's. Weight i adds
up what sample i has weighed.
"""
import json
import os
import sys
import types
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import viaduct
from viaduct.common import timing

FOLDER, KIND, SITE = Path(sys.argv[1]), sys.argv[2], os.environ["VIADUCT_SITE"]
SAMPLE_S, DATA = {"a": 2, "b": 4}, torch.eye(720)
PORTIONS = {site: [eval(text, {"os": types.SimpleNamespace(getenv={"VIADUCT_SITE": site}.get)})
                   for text in sys.argv[3:5]] for site in SAMPLE_S}
STEP_S = {site: SAMPLE_S[site] * size * count for site, (size, count) in PORTIONS.items()}
SIZE, COUNT = PORTIONS[SITE]
clock = timing.time = types.SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(len(DATA)))

    def forward(self, rows):
        clock.now_s += SAMPLE_S[SITE] * len(rows)
        with timing.part("link"):
            clock.now_s += (max(STEP_S.values()) - STEP_S[SITE]) / COUNT
        return {"loss": -(rows @ self.weight).mean()}


def own():
    run = viaduct.join(model, state={"optimizer": optimizer})
    loader = run.loader(DATA, SIZE, shuffle=True)
    for _ in run.epochs(1):
        for index, rows in loader.enumerate():
            if str(run.step) in sys.argv[5:]:
                if "mean" in sys.argv:
                    run.mean(0.0)       # commits a seal inside the round
                raise OSError("the test asks for it")
            (model(rows)["loss"] / COUNT).backward()
            if (index + 1) % COUNT == 0:
                run.average()
                optimizer.step()
                optimizer.zero_grad()
    run.leave()


def accelerate():
    accelerator = viaduct.Accelerator(gradient_accumulation_steps=COUNT, cpu=True)
    net, stepper, loader = accelerator.prepare(model, optimizer, DataLoader(DATA, SIZE, True))
    for _ in accelerator.epochs(1):
        for rows in loader:
            with accelerator.accumulate(net):
                accelerator.backward(net(rows)["loss"])
                stepper.step()
                stepper.zero_grad()
    accelerator.end_training()


def trainer():
    import transformers
    args = transformers.TrainingArguments(
        str(FOLDER / SITE), per_device_train_batch_size=SIZE, gradient_accumulation_steps=COUNT,
        num_train_epochs=1, lr_scheduler_type="constant", max_grad_norm=0, save_strategy="no",
        report_to=[], use_cpu=True, disable_tqdm=True)
    viaduct.adapt(transformers.Trainer(model, args, train_dataset=[{"rows": row} for row in DATA],
                                       optimizers=(optimizer, None))).train()


def lightning(**more):
    import lightning as L

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, rows):
            if str(self.global_step) in sys.argv[5:]:
                raise OSError("the test asks for it")
            return self.model(rows)

        def configure_optimizers(self):
            return optimizer

    L.Trainer(max_epochs=1, accumulate_grad_batches=COUNT, strategy=viaduct.LightningStrategy(),
              accelerator="cpu", logger=False, enable_checkpointing=False,
              enable_progress_bar=False, **more).fit(Module(), DataLoader(DATA, SIZE, True))


def lightning_with_limit():
    lightning(limit_train_batches=1000)


model = Model()
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
globals()[KIND]()
(FOLDER / f"{SITE}.json").write_text(json.dumps(model.weight.tolist()))
