"""LightningModules. With --oracle they run under Lightning's DDP, else under Viaduct's strategy.

usage: lightning_job.py FOLDER CASE... [--epochs N] [--oracle] [--faults SITE/RANK:HOOK:STEP,...]
Each rank writes its results into FOLDER. Only the oracle can run several cases.
"""
import torch._dynamo  # noqa: I001 (first, so that the spare process serves them)
import torch.distributed.checkpoint
import torch.distributed.fsdp
import argparse
import importlib
import os
import random
import signal
import sys
import time
from pathlib import Path

import torch.nn.functional as F
import torchmetrics
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import viaduct

L = importlib.import_module(os.environ.get("TEST_LIGHTNING", "lightning.pytorch"))
SAMPLES, OVERFLOW_BATCH = 120, 2
FAULTS, FOLDER = [], None
X = torch.randn(180, 8, generator=torch.Generator().manual_seed(0))
Y = (X @ torch.randn(8, 3, generator=torch.Generator().manual_seed(1))).argmax(1)


def fault(module, place):
    """Each happens once, whatever restarts."""
    me = f"{os.environ.get('VIADUCT_SITE')}/{os.environ.get('RANK')}"
    for i, words in enumerate(each.split(":") for each in FAULTS):
        token = FOLDER / f"fault-{i}"
        if words[:3] == [me, place, str(module.global_step)] and not token.exists():
            token.touch()
            while words[3:] == ["hold"]:
                time.sleep(0.02)
            if words[3:] == ["forget"]:     # as a node that restarts
                job = Path(os.environ["VIADUCT_RUN"], "state/job").read_text().split()[0]
                for path in Path("/dev/shm").glob(f"viaduct-{job}-{me[0]}-seal*"):
                    path.unlink()
            os.kill(os.getpid(), signal.SIGKILL)


class Classifier(L.LightningModule):
    """Batch norm, dropout, metrics of three kinds, and values of its own."""

    def __init__(self, plateau="val_loss"):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(8, 16, bias=False), nn.BatchNorm1d(16), nn.ReLU(),
                                 nn.Dropout(0.2), nn.Linear(16, 3))
        self.train_accuracy = torchmetrics.Accuracy("multiclass", num_classes=3)
        self.area = torchmetrics.AUROC("multiclass", num_classes=3)
        self.plateau, self.batches, self.history = plateau, 0, []

    def on_train_start(self):
        torch.manual_seed(100 + self.global_rank)

    def training_step(self, batch, index):
        scores = self.net(batch[0])
        loss = F.cross_entropy(scores, batch[1])
        self.batches += 1
        self.train_accuracy(scores, batch[1])
        self.log("train_loss", loss, on_epoch=True, sync_dist=True)
        self.log("train_accuracy", self.train_accuracy, on_step=False, on_epoch=True)
        fault(self, "forward")
        scaled = self.trainer.precision == "16-mixed"
        overflows = scaled and self.batches == OVERFLOW_BATCH and self.global_rank == 1
        return loss * (float("inf") if overflows else 1 + 0.01 * self.batches)

    def on_before_optimizer_step(self, optimizer):
        fault(self, "averaged")

    def validation_step(self, batch, index):
        scores = self.net(batch[0])
        self.area.update(scores.float(), batch[1])
        self.log_dict({"val_loss": F.cross_entropy(scores, batch[1]), "area": self.area},
                      sync_dist=True)
        self.log("worst", scores.max(), reduce_fx="max", sync_dist=True)
        fault(self, "validation")

    def on_validation_end(self):
        self.keep("val_loss", "area", "worst")

    def on_train_epoch_start(self):
        fault(self, "epoch")

    def on_train_epoch_end(self):
        self.keep("train_loss_epoch", "train_accuracy")
        self.history.append(float(self.all_gather(torch.tensor(self.global_rank + 1.0)).sum()))
        fault(self, "end")

    def on_train_end(self):
        fault(self, "done")

    def keep(self, *names):
        if not self.trainer.sanity_checking:
            self.history += [float(self.trainer.callback_metrics[name]) for name in names]

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.02)
        schedules = torch.optim.lr_scheduler
        steps = self.trainer.estimated_stepping_batches
        self.history.append(float(steps > 0) if "--extends" in sys.argv else float(steps))
        return [optimizer], [
            {"scheduler": schedules.ExponentialLR(optimizer, 0.97), "interval": "step"},
            {"scheduler": schedules.ReduceLROnPlateau(optimizer, patience=0, threshold=0.5),
             "monitor": self.plateau}]


class Gan(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.automatic_optimization, self.history = False, []
        self.maker = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 8))
        self.critic = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1))

    def on_train_start(self):
        torch.manual_seed(100 + self.global_rank)

    def training_step(self, batch, index):
        making, judging = self.optimizers()
        made = self.maker(torch.randn(len(batch[0]), 4))
        self.manual_backward(F.softplus(-self.critic(batch[0])).mean()
                             + F.softplus(self.critic(made.detach())).mean())
        self.clip_gradients(judging, 0.1, "norm")
        judging.step()
        judging.zero_grad()
        fault(self, "between")
        steps = index % 2 == 1 or self.trainer.is_last_batch
        with making.toggle_model(sync_grad=steps):
            self.manual_backward(F.softplus(-self.critic(made)).mean())
        if steps:
            making.step()
            making.zero_grad()
            self.lr_schedulers().step()

    def configure_optimizers(self):
        making = torch.optim.Adam(self.maker.parameters(), lr=0.01)
        judging = torch.optim.SGD(self.critic.parameters(), lr=0.1, momentum=0.9)
        return [making, judging], [torch.optim.lr_scheduler.StepLR(making, 2, 0.8)]


class Rows(IterableDataset):
    """The oracle's ranks must divide it themselves."""

    def __init__(self, divided):
        self.first = int(os.environ["RANK"]) if divided else 0
        self.stride = int(os.environ["WORLD_SIZE"]) if divided else 1

    def __iter__(self):
        return ((X[i], Y[i]) for i in range(self.first, SAMPLES, self.stride))


class Noise(L.Callback):
    """Has no state_dict()."""

    def __init__(self):
        self.chance, self.calls = random.Random(1), 0

    def on_after_backward(self, trainer, module):
        self.calls += 1
        module.net[0].weight.grad.mul_(1 + self.chance.random() / self.calls)


def train(case, folder, epochs, oracle):
    L.seed_everything(5, verbose=False)
    plateau = "train_loss" if case == "scaled" else "val_loss"
    module = Gan() if case == "gan" else Classifier(plateau)
    data = DataLoader(TensorDataset(X[:SAMPLES], Y[:SAMPLES]), batch_size=8, shuffle=True)
    validation = DataLoader(TensorDataset(X[SAMPLES:], Y[SAMPLES:]), batch_size=16)
    site = os.environ.get("VIADUCT_SITE", "")
    best = L.callbacks.ModelCheckpoint(folder / f"{case}-{site}", monitor="val_loss", save_top_k=2)
    options = {"max_epochs": epochs, "accumulate_grad_batches": 2, "gradient_clip_val": 0.5,
               "callbacks": [best]}
    if case == "classifier":
        options["val_check_interval"] = 0.5
        options["callbacks"].append(L.callbacks.EarlyStopping("val_loss", 10.0, patience=4))
    if case == "scaled":
        scaler = torch.amp.GradScaler("cpu", init_scale=256.0, growth_interval=4)
        options.update(plugins=L.plugins.MixedPrecision("16-mixed", "cpu", scaler),
                       num_sanity_val_steps=0, max_steps=8)
    if case == "stream":
        data = DataLoader(Rows(oracle), batch_size=8)
    if case == "callbacks":
        options["callbacks"] += [Noise(), L.callbacks.WeightAveraging()]
        options["max_time"] = {"hours": 1}
    if case == "gan":
        options, validation = {"max_epochs": epochs, "enable_checkpointing": False}, None
    strategy = viaduct.LightningStrategy()
    if oracle:
        strategy = L.strategies.DDPStrategy(find_unused_parameters=case == "gan")
        options["devices"] = int(os.environ["WORLD_SIZE"])
    trainer = L.Trainer(strategy=strategy, accelerator="cpu", default_root_dir=folder,
                        enable_model_summary=False, **options)
    trainer.fit(module, data, validation)
    result = {"weights": module.state_dict(), "history": module.history,
              "steps": trainer.global_step, "epochs": trainer.current_epoch,
              "lr": trainer.optimizers[0].param_groups[0]["lr"],
              "precision": trainer.precision_plugin.state_dict()}
    if best.best_model_path:
        result["best"] = torch.load(best.best_model_path)["state_dict"]
    torch.save(result, folder / f"{case}-{trainer.global_rank}.pt")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("folder", type=Path)
    parser.add_argument("cases", nargs="+")
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--faults", default="")
    parser.add_argument("--oracle", action="store_true")
    parser.add_argument("--extends", action="store_true")
    args = parser.parse_args()
    FAULTS, FOLDER = args.faults.split(","), args.folder
    for each in args.cases:
        train(each, args.folder, args.epochs, args.oracle)
