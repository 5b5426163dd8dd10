"""After 5 steps, on_train_batch_start ends each epoch with its batch untrained."""
import lightning
import torch

import viaduct


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(1, 1)

    def on_train_batch_start(self, batch, index):
        return -1 if self.global_step == 5 else None

    def training_step(self, batch, index):
        return self.net(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


trainer = lightning.Trainer(strategy=viaduct.LightningStrategy(), accelerator="cpu", max_epochs=2,
                            logger=False, enable_checkpointing=False, enable_progress_bar=False)
trainer.fit(Module(), torch.utils.data.DataLoader(torch.ones(40, 1), batch_size=2))
