"""What only rank 0 shall do appends a line to FOLDER/done.

usage: rank_zero_job.py FOLDER trainer|lightning
"""
import os
import sys
from pathlib import Path

import torch

import viaduct

folder, rows = Path(sys.argv[1]), [{"x": torch.tensor([i / 16])} for i in range(16)]


def done(what):
    with (folder / "done").open("a") as file:
        print(what, os.environ["VIADUCT_SITE"], file=file)


class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


if sys.argv[2] == "trainer":
    import transformers

    class Journal(transformers.TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            if args.should_save:
                done("should_save")

    arguments = transformers.TrainingArguments(folder / "out", max_steps=2, use_cpu=True,
                                               report_to=[], save_strategy="no")
    arguments.learning_rate *= arguments.world_size
    trainer = viaduct.adapt(transformers.Trainer(Net(1, 1), arguments, train_dataset=rows,
                                                 callbacks=[Journal()]))
    trainer.accelerator.on_main_process(done)("main")
    trainer.accelerator.on_last_process(done)("last")
    trainer.train()
else:
    import lightning

    class Module(lightning.LightningModule):
        def training_step(self, batch, _):
            loss = self.net(**batch)["loss"]
            self.log("train_loss", loss)
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    module = Module()
    module.net = Net(1, 1)
    trainer = lightning.Trainer(max_epochs=1, strategy=viaduct.LightningStrategy(),
                                logger=lightning.pytorch.loggers.CSVLogger(folder),
                                log_every_n_steps=1)
    trainer.fit(module, torch.utils.data.DataLoader(rows, 4))
    if trainer.is_global_zero:
        done("zero")
