"""framework.py trainer|zero2|lightning FOLDER [SAVE]: prints the samples of each step.

It saves only at its end. While FOLDER/hold-STEP exists, the ranks wait before that step until
they are asked for a save.
"""
import json
import os
import sys
import time
from pathlib import Path

import torch

KIND, GATES, RESUME = sys.argv[1], Path(sys.argv[2]), (*sys.argv[3:], None)[0]
RANK, SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
ROWS = [{"x": torch.tensor([i / 32, 1.0])} for i in range(32)]
torch.manual_seed(0)
line = torch.nn.Linear(2, 1)


def loss_of(x, done):
    if (gate := GATES / f"hold-{done}").exists() and "VIADUCT_PARENT" in os.environ:
        from viaduct.world.saving import words
        (GATES / f"at-{done}-{RANK}-of-{SIZE}").touch()
        while gate.exists() and words.own()[words.TARGET] in (0, words.DECIDING):
            time.sleep(0.02)
    sys.stdout.write(f"\nSTEP {done} {[round(32 * each) for each in x[:, 0].tolist()]}\n")
    sys.stdout.flush()
    return (line(x)[:, 0] - x[:, 0].square()).square().mean()


def with_deepspeed():
    """As tests/public/programs/zero.py prepares it for CPUs."""
    import deepspeed
    from accelerate import PartialState
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    os.environ["ACCELERATE_USE_DEEPSPEED"] = "true"
    PartialState(backend="gloo")
    zero = {"stage": 2, "reduce_bucket_size": 2000, "allgather_bucket_size": 2000}
    return {"accelerator_config": {"use_configured_state": True},
            "deepspeed": {"zero_optimization": zero, "train_micro_batch_size_per_gpu": "auto",
                          "gradient_accumulation_steps": "auto"}}


def with_trainer():
    import transformers

    class Net(torch.nn.ModuleList):
        def forward(self, x):
            return {"loss": loss_of(x, trainer.state.global_step)}

    more = with_deepspeed() if KIND == "zero2" else {"use_cpu": True}
    trainer = transformers.Trainer(Net([line]), transformers.TrainingArguments(
        "out", per_device_train_batch_size=2, num_train_epochs=2,
        learning_rate=0.05, report_to=[], disable_tqdm=True, dataloader_num_workers=1,
        save_total_limit=1, optim="adamw_torch", **more), train_dataset=ROWS)
    trainer.train(RESUME)


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.line = line

        def training_step(self, batch, _index):
            return loss_of(batch["x"], self.global_step)

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters(), 0.05)
            schedule = torch.optim.lr_scheduler.CosineAnnealingLR(
                optimizer, self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    lightning.Trainer(
        accelerator="cpu", devices=2, max_epochs=2, logger=False, enable_progress_bar=False,
        callbacks=[lightning.pytorch.callbacks.ModelCheckpoint("out", every_n_epochs=2)]
    ).fit(Module(), torch.utils.data.DataLoader(ROWS, 2, shuffle=True, num_workers=1),
          ckpt_path=RESUME)


try:
    (with_lightning if KIND == "lightning" else with_trainer)()
finally:
    sys.stdout.write(f"\nWEIGHTS {json.dumps(line.weight[0].tolist())}\n")
