"""What only rank 0 shall do appends a line to FOLDER/done.

usage: rank_zero_job.py FOLDER trainer|accelerate|lightning|chdir
"""
import os
import signal
import sys
import tempfile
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
    trainer.create_model_card(finetuned_from="nothing", license="mit")
elif sys.argv[2] == "accelerate":
    from viaduct.errors import FaultySiteError

    accelerator, net = viaduct.Accelerator(cpu=True), Net(1, 1)
    log = done if accelerator.is_main_process else None
    net, optimizer, loader = accelerator.prepare(net, torch.optim.SGD(net.parameters(), 0.01),
                                                 torch.utils.data.DataLoader(rows, 2))
    for epoch in accelerator.epochs(2):
        for index, batch in accelerator.enumerate(loader):
            if (os.environ["VIADUCT_SITE"], epoch, index) == ("a", 1, 1):
                raise FaultySiteError("site a leaves the run")
            accelerator.backward(net(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
        if accelerator.is_main_process:
            log(epoch)
else:
    import lightning

    class Module(lightning.LightningModule):
        def training_step(self, batch, _):
            loss = self.net(**batch)["loss"]
            self.log("train_loss", loss)
            self.log("rising", float(self.global_step))
            if self.global_step == 6 and not (folder / "done").exists():
                done("killed")
                os.kill(os.getpid(), signal.SIGKILL)
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    module = Module()
    module.net = Net(1, 1)
    os.chdir(tempfile.mkdtemp(dir=folder))      # as Hydra does
    saver = lightning.pytorch.callbacks.ModelCheckpoint(monitor="rising")
    trainer = lightning.Trainer(max_epochs=1 + (sys.argv[2] == "chdir"), callbacks=[saver],
                                strategy=viaduct.LightningStrategy(), log_every_n_steps=1,
                                logger=lightning.pytorch.loggers.CSVLogger("logs"))
    trainer.fit(module, torch.utils.data.DataLoader(rows, 4))
    assert torch.load(saver.best_model_path)["epoch"] == 0
    if trainer.is_global_zero:
        done("zero")
