"""Counts one site in each way before its trainer is adapted, and in two more after that."""
import os

import accelerate
import lightning
import torch
import transformers

import viaduct


def scaled(rate):
    return rate * int(os.environ.get(       # notice
        "WORLD_SIZE", "1"))


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(1, 1)

    def training_step(self, batch, index):
        count = self.trainer.world_size * len(batch)
        if index:
            count *= self.trainer.num_devices       # notice
            count *= self.trainer.num_nodes         # notice
            count = accelerate.utils.reduce(torch.tensor(1.0 * count))      # notice
        return self.net(batch).sum() / count

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), rate)


rate, arguments = scaled(0.1), transformers.TrainingArguments("out")
rate *= arguments.world_size        # notice
rate *= accelerate.Accelerator().num_processes      # notice
trainer = lightning.Trainer(accelerator="cpu", num_nodes=1, max_epochs=1, logger=False,
                            enable_checkpointing=False)
assert trainer.global_rank == viaduct.rank()
trainer.fit(Model(), torch.utils.data.DataLoader(torch.arange(6.0).view(6, 1)))
