"""Trains 6 steps and logs them with the library that the argument names."""
import sys

import torch

DATA = [{"x": torch.ones(2), "labels": torch.ones(1)}] * 48


def trainer():
    import transformers

    class Model(torch.nn.Linear):
        def forward(self, x, labels):
            return {"loss": 0 * super().forward(x).sum() + 2.5}
    arguments = transformers.TrainingArguments(
        "out", use_cpu=True, max_steps=6, logging_steps=2, eval_strategy="steps", eval_steps=6,
        report_to="tensorboard", save_strategy="no")
    transformers.Trainer(Model(2, 1), arguments, train_dataset=DATA, eval_dataset=DATA).train()


def lightning(has_logger=True):
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = torch.nn.Linear(2, 1)

        def training_step(self, batch):
            loss = 0 * self.net(batch["x"]).sum() + 2.5
            self.log("train_loss", loss, prog_bar=True)
            return loss

        def validation_step(self, batch):
            self.log("eval_loss", 2.5, prog_bar=True)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)
    loader = torch.utils.data.DataLoader(DATA, 8)
    lightning.Trainer(accelerator="cpu", max_epochs=2, accumulate_grad_batches=2, logger=has_logger,
                      log_every_n_steps=2, enable_checkpointing=False).fit(Model(), loader, loader)


def tensorboard():
    from torch.utils.tensorboard import SummaryWriter
    optimizer = torch.optim.SGD(torch.nn.Linear(2, 1).parameters(), 0.1)
    with SummaryWriter("curves") as writer:
        for step in range(6):
            optimizer.step()
            writer.add_scalars("Loss", {"val": 9, "train": torch.tensor(2.5)}, step)
            writer.add_scalar("top 1", 0.5, step, new_style=True)
            writer.add_text("sample", "a text", step)


{"trainer": trainer, "lightning": lightning, "no_logger": lambda: lightning(False),
 "tensorboard": tensorboard}[sys.argv[1]]()
