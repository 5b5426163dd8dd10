"""usage: reloading_job.py FOLDER. Lightning with new data in every second epoch, and two kills."""
import os
import sys
from pathlib import Path

import lightning as L
import torch
from torch.utils.data import DataLoader

import viaduct

FOLDER, SITE = Path(sys.argv[1]), os.environ["VIADUCT_SITE"]


class Counting(L.LightningModule):
    """Weight i counts the steps that had sample i."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(16))

    def train_dataloader(self):
        return DataLoader(torch.eye(16)[:8 + 4 * self.current_epoch], 2, shuffle=True)

    def val_dataloader(self):
        return DataLoader(torch.eye(16), 8)

    def training_step(self, rows):
        token = FOLDER / f"kill-{self.global_step}"
        if (SITE, self.global_step) in (("a", 5), ("b", 10)) and not token.exists():
            token.touch()
            os.kill(os.getpid(), 9)
        return -(rows @ self.weight).sum()

    def validation_step(self, rows):
        self.log("seen", (rows @ self.weight).mean(), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=2.0)


module = Counting()
L.Trainer(max_epochs=4, reload_dataloaders_every_n_epochs=2, strategy=viaduct.LightningStrategy(),
          accelerator="cpu", logger=False, enable_checkpointing=False,
          enable_progress_bar=False).fit(module)
(FOLDER / f"{SITE}.json").write_text(str(module.weight.tolist()))
