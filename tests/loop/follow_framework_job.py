"""A framework's loop whose first site loses its state: follow_framework_job.py FOLDER FRAMEWORK.

Each step adds a line to FOLDER/SITE.jsonl. The others are slow until that site trains again.
"""
from __future__ import annotations

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch

import viaduct

FOLDER, SITE = Path(sys.argv[1]), os.environ["VIADUCT_SITE"]
LOST_STEP, STEPS = 6, 80
torch.manual_seed(0)
ROWS = [{"x": x} for x in torch.randn(132, 4)]


def end_step(step: int, *counters: float) -> None:
    with (FOLDER / f"{SITE}.jsonl").open("a") as log:
        print(json.dumps([step, counters]), file=log)
    if SITE == "a" and (FOLDER / "lost").exists():
        (FOLDER / "back").touch()
    elif (SITE, step) == ("a", LOST_STEP):
        (FOLDER / "lost").touch()
        job = Path(os.environ["VIADUCT_RUN"], "state/job").read_text().split()[0]
        for path in Path("/dev/shm").glob(f"viaduct-{job}-a-seal*"):
            path.unlink()
        os.kill(os.getpid(), signal.SIGKILL)
    if not (FOLDER / "back").exists():
        time.sleep(0.1 / (1.1 - min(step / STEPS, 1)) ** 2)


def trainer() -> None:
    import transformers

    class Model(torch.nn.Linear):
        def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
            return {"loss": (super().forward(x) - x).square().mean()}

    class Watcher(transformers.TrainerCallback):
        def on_step_end(self, args: object, state: transformers.TrainerState, *_: object,
                        optimizer: torch.optim.Optimizer, **__: object) -> None:
            end_step(state.global_step, optimizer.param_groups[0]["lr"], state.epoch,
                     len(state.log_history))

    viaduct.adapt(transformers.Trainer(Model(4, 4), transformers.TrainingArguments(
        str(FOLDER / "out"), use_cpu=True, report_to=[], max_steps=STEPS, save_strategy="no",
        per_device_train_batch_size=2, gradient_accumulation_steps=2, logging_steps=7,
        learning_rate=0.01, disable_tqdm=True), train_dataset=ROWS, callbacks=[Watcher()])).train()


def lightning() -> None:
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = torch.nn.Linear(4, 4)

        def training_step(self, batch: dict[str, torch.Tensor], index: int) -> torch.Tensor:
            end_step(self.global_step + 1, self.optimizers().param_groups[0]["lr"],
                     self.current_epoch, index)
            return (self.net(batch["x"]) - batch["x"]).square().mean()

        def configure_optimizers(self) -> object:
            optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
            schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    pl.Trainer(strategy=viaduct.LightningStrategy(), accelerator="cpu", max_steps=STEPS,
               default_root_dir=FOLDER, enable_progress_bar=False, enable_model_summary=False
               ).fit(Module(), torch.utils.data.DataLoader(ROWS, batch_size=4, shuffle=True))


def accelerate() -> None:
    accelerator, model = viaduct.Accelerator(cpu=True), torch.nn.Linear(4, 4)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    model, optimizer, loader, schedule = accelerator.prepare(
        model, optimizer, torch.utils.data.DataLoader(ROWS, batch_size=4, shuffle=True),
        torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99))

    class Counters(dict):
        state_dict, load_state_dict = dict.copy, dict.update

    accelerator.register_for_checkpointing(my := Counters(steps=0))
    for epoch in accelerator.epochs(5):
        for batch in loader:
            accelerator.backward((model(batch["x"]) - batch["x"]).square().mean())
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
            my["steps"] += 1
            with (FOLDER / "rows.jsonl").open("a") as rows:
                print(json.dumps([SITE, my["steps"], batch["x"][:, 0].tolist()]), file=rows)
            end_step(my["steps"], optimizer.param_groups[0]["lr"], epoch)


{"trainer": trainer, "lightning": lightning, "accelerate": accelerate}[sys.argv[2]]()
