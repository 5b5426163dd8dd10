"""A Trainer that saves often. Each site notes its weights before and after the last round ends."""
import os
import sys
from pathlib import Path

import torch
import transformers

import viaduct


class Model(torch.nn.Linear):
    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": (super().forward(x) - x).square().mean()}


class Watcher(transformers.TrainerCallback):
    def on_step_end(self, *_: object, **__: object) -> None:
        seen["own"] = model.weight.detach().clone()


torch.manual_seed(0)
folder, model = Path(sys.argv[1]), Model(4, 4)
seen: dict[str, torch.Tensor] = {}
viaduct.adapt(transformers.Trainer(model, transformers.TrainingArguments(
    str(folder / "out"), use_cpu=True, report_to=[], max_steps=12, save_steps=6,
    per_device_train_batch_size=2, learning_rate=0.1, disable_tqdm=True),
    train_dataset=[{"x": x} for x in torch.randn(64, 4)], callbacks=[Watcher()])).train()
torch.save({**seen, "final": model.weight.detach()}, folder / f"{os.environ['VIADUCT_SITE']}.pt")
