"""An unchanged program with Lightning."""
import os

import lightning
import parts
import torch
import witness
from lightning.pytorch.callbacks import ModelCheckpoint
from parts import DRAWN


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = parts.new_net()

    def configure_optimizers(self):
        optimizer = parts.new_optimizer(self.net)
        schedule = parts.new_schedule(optimizer, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    def training_step(self, batch, _index):
        witness.before_batch(self.net, self.global_step)
        if DRAWN.parallel == "torchrun":    # Lightning's own checkpoints lack the generators
            torch.default_generator.manual_seed(self.global_step)
        loss = self.net(**batch)["loss"]
        witness.after_batch(batch, loss)
        return loss

    def optimizer_step(self, epoch, index, optimizer, closure):
        super().optimizer_step(epoch, index, optimizer, closure)
        parts.after_step(self.net, {})
        witness.after_step(self.net, optimizer, epoch)


os.environ["PL_GLOBAL_SEED"] = str(DRAWN.order)
module = Module()
# With max_steps, Lightning's own resume at an epoch's end adds a batch, also without Viaduct.
by_steps = DRAWN.loop == "steps" and DRAWN.parallel == "script"
length = {"max_steps": DRAWN.steps} if by_steps else {"max_epochs": DRAWN.epochs}
trainer = lightning.Trainer(
    accelerator="cpu", devices=sum(DRAWN.ranks), strategy="ddp", logger=False, **length,
    accumulate_grad_batches=parts.ACCUMULATE, enable_progress_bar=False, enable_model_summary=False,
    callbacks=[ModelCheckpoint("out", save_last=True, enable_version_counter=False)])
trainer.fit(module, torch.utils.data.DataLoader(parts.Rows(), **parts.loader_options()),
            ckpt_path=parts.RESUME)
witness.end(module.net, {})
