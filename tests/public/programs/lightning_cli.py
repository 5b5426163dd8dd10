"""Lightning's command line, with a small regression."""
from typing import Any

import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.cli import LightningCLI


class Regression(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        loss = torch.nn.functional.mse_loss(self.layer(batch), batch[:, :1])
        self.log("loss", loss, sync_dist=True)
        return loss

    def train_dataloader(self) -> Any:
        rows: Any = torch.randn(8 * self.trainer.world_size, 8)
        return torch.utils.data.DataLoader(rows, batch_size=2)


LightningCLI(Regression)
