"""A Trainer or Lightning that prints the rate of each step. Its schedule halves it after step 2."""
import argparse
import os
import runpy

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

parser = argparse.ArgumentParser()
parser.add_argument("kind")
parser.add_argument("--steps", type=int)
parser.add_argument("--rate", type=float)
parser.add_argument("--callback", help="a file with the code of the manual")
parser.add_argument("--resume")
args = parser.parse_args()
register_optimizer_step_pre_hook(lambda own, *_: print("RATE", own.param_groups[0]["lr"]))
manual = runpy.run_path(args.callback) if args.callback else {}
rows = [{"x": torch.ones(2)}] * 64


def schedule(optimizer):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.5 if step >= 2 else 1)


if args.kind == "trainer":
    import transformers

    class Net(torch.nn.Linear):
        def forward(self, x):
            return {"loss": super().forward(x).sum()}

    class Trainer(transformers.Trainer):
        def create_scheduler(self, *_, **__):
            self.lr_scheduler = schedule(self.optimizer)
            return self.lr_scheduler

    settings = transformers.TrainingArguments("out", use_cpu=True, max_steps=args.steps,
                                              learning_rate=args.rate, save_steps=4, report_to=[])
    Trainer(Net(2, 1), settings, train_dataset=rows,
            callbacks=[manual["NewRate"]()] if manual else []).train(args.resume)
else:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = torch.nn.Linear(2, 1)

        def training_step(self, batch):
            return self.net(batch["x"]).sum()

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), args.rate)
            return [optimizer], [{"scheduler": schedule(optimizer), "interval": "step"}]

    saves = lightning.pytorch.callbacks.ModelCheckpoint("out", "checkpoint-{step}", save_top_k=-1)
    lightning.Trainer(
        devices=int(os.environ["WORLD_SIZE"]), max_steps=args.steps, limit_train_batches=4,
        logger=False, enable_progress_bar=False,
        callbacks=[saves, *([manual["NewLightningRate"](args.rate)] if manual else [])],
    ).fit(Module(), torch.utils.data.DataLoader(rows), ckpt_path=args.resume)
