"""The Lightning program of bench/restarts.py. It resumes by itself."""
from __future__ import annotations

import glob
import os
from typing import Any

import lightning
import restarts_work as work
import torch


class Net(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = work.LAYER

    def training_step(self, *_: object) -> Any:
        return work.batch_loss(work.rows_of(self.global_step, self.global_rank))

    def on_train_batch_end(self, *_: object) -> None:
        if self.global_rank == 0:
            work.note(self.global_step)

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        if self.global_rank == 0:
            checkpoint["more"] = torch.frombuffer(bytearray(os.urandom(work.SAVE_BYTES)),
                                                  dtype=torch.uint8)

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW(self.parameters())


saves = lightning.pytorch.callbacks.ModelCheckpoint("out", every_n_train_steps=work.SAVE_STEPS)
lightning.Trainer(
    accelerator="cpu", devices=2, strategy="ddp", max_steps=work.STEPS, logger=False,
    enable_progress_bar=False, enable_model_summary=False, callbacks=[saves],
).fit(Net(), torch.utils.data.DataLoader(torch.utils.data.TensorDataset(work.ROWS)),
      ckpt_path=max(glob.glob("out/*.ckpt"), key=os.path.getmtime, default=None))
