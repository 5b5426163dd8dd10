"""Takes global rank 0 for rank 0 of torch.distributed, twice. usage: lightning_zero_job.py OUT"""
import os
import sys

import lightning
import torch
from torch.distributed.optim import ZeroRedundancyOptimizer

import viaduct


class Module(lightning.LightningModule):
    def setup(self, stage):
        self.net = torch.nn.Linear(1, 1)
        self.trainer.strategy.broadcast(self.global_rank)

    def training_step(self, batch, _):
        return self.net(batch).square().mean()

    def configure_optimizers(self):
        return ZeroRedundancyOptimizer(self.parameters(), torch.optim.Adam)


trainer = lightning.Trainer(max_epochs=1, strategy=viaduct.LightningStrategy(), logger=False,
                            default_root_dir=f"{sys.argv[1]}/out-{os.environ['VIADUCT_SITE']}",
                            accelerator="cpu")
trainer.fit(Module(), torch.utils.data.DataLoader(torch.arange(8.0)[:, None], 2))
