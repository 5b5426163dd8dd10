"""A Lightning program without a line for Viaduct.

usage: unchanged_lightning.py OUT PACKAGE STRATEGY [seeded] [killed] [twice] [double]
"""
import importlib
import json
import os
import random
import signal
import sys
from pathlib import Path

import numpy
import torch

OUT = Path(sys.argv[1])
pl = importlib.import_module(sys.argv[2])
if os.environ.get("VIADUCT_SITE") == "b":
    pl.utilities.rank_zero_only(sys.exit)("a second rank 0")
if "seeded" in sys.argv:
    pl.seed_everything(3)


class Model(pl.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.net = torch.nn.Linear(3, 1)

    def training_step(self, batch: torch.Tensor, _index: int) -> torch.Tensor:
        if "killed" in sys.argv and self.global_step == 4 and self.global_rank == 1 and (
                not (OUT / "killed").exists()):
            (OUT / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return (self.net(batch) - 1).square().mean()

    def test_step(self, batch: torch.Tensor, _index: int) -> None:
        self.log("mean", self.net(batch).mean())

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9)


def build(**options: object) -> object:
    return pl.Trainer(accelerator="cpu", max_epochs=3, logger=False, enable_checkpointing=False,
                      enable_progress_bar=False, **options)


data = torch.randn(24, 3) + random.random() - numpy.random.rand()
model, loader = Model(), torch.utils.data.DataLoader(data, batch_size=4, shuffle=True)
trainer = build(devices=2, precision=64 if "double" in sys.argv else 32,
                strategy=pl.strategies.DDPStrategy(find_unused_parameters=True)
                if sys.argv[3] == "object" else sys.argv[3])
trainer.fit(model, loader)
if "twice" in sys.argv:
    build(devices=1).fit(model, loader)
if trainer.global_rank == 0:
    (tested,) = build(devices=1).test(model, torch.utils.data.DataLoader(data, batch_size=24))
    (OUT / "result.json").write_text(json.dumps({
        **tested, "steps": trainer.global_step, "weights": model.net.weight.tolist()}))
