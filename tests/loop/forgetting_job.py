"""Scripts with values in many places. Each rank is killed once, in the second of three epochs.

usage: forgetting_job.py FOLDER own|accelerate|trainer|lightning. Each makes 12 steps.
"""
import copy
import itertools
import json
import os
import random
import signal
import sys
import time
import weakref
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import viaduct

FOLDER, SITE = Path(sys.argv[1]), os.environ["VIADUCT_SITE"]
ROWS = [{"x": torch.tensor([i / 16])} for i in range(16)]
KILL_STEP, LEAP_S = 6, 1000
calls = 0


def fault(step):
    global calls
    calls += 1
    if step == KILL_STEP and not (FOLDER / f"killed-{SITE}").exists():
        (FOLDER / f"killed-{SITE}").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def tell(**values):
    (FOLDER / f"result-{SITE}.json").write_text(json.dumps(values))


class Meter:
    def __init__(self):
        self.count = 0

    def update(self):
        self.count += 1


class Half:
    def __init__(self):
        self.kept = self.lost = 0

    def state_dict(self):
        return {"kept": self.kept}

    def load_state_dict(self, state):
        self.kept = state["kept"]


class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(1, 1)
        self.passes = self.temperature = 0

    def forward(self, x):
        self.passes += 1
        self.last_input = x
        return {"loss": super().forward(x).square().mean()}


class Shuffled(list):
    def __iter__(self):
        raise AssertionError("the search must not run this")


UNTOUCHED = Shuffled([1]), weakref.proxy(Meter())


def counter():
    count = 0

    def add():
        nonlocal count
        count += 1

    return add


def own():
    add, ticks = counter(), itertools.count()
    net, half, my = Net(), Half(), {"steps": 0, "losses": []}
    twin, noise, order = copy.deepcopy(net), torch.Generator(), torch.Generator()
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    run = viaduct.join(net, state={"optimizer": optimizer, "half": half, "my": my})
    loader = run.loader(DataLoader(ROWS, 2, shuffle=True, generator=order))
    best, history, loss, last_s, weights = 9.0, [], None, time.time(), net.state_dict()
    done = run.step
    for epoch in run.epochs(3):
        scale, total, meter = 1 / (1 + epoch), 0.0, Meter()
        for batch in loader:
            net.temperature = run.step
            assert done == run.step
            done += 1
            loss = scale * net(batch["x"] + torch.rand(1, generator=noise))["loss"]
            loss.backward()
            run.log(loss=5.0)
            run.average(loss=2.0)
            optimizer.step()
            optimizer.zero_grad()
            twin.bias.data.lerp_(weights["bias"], 0.5)
            fault(run.step)
            total += loss.item()
            half.kept, half.lost = half.kept + 1, half.lost + 1
            my["steps"] += 1
            my["losses"].append(time.time() - last_s)
            last_s = time.time()
            meter.update()
            add()
            next(ticks)
        best = min(best, total)
        history.append(loss.item())
    run.leave()
    tell(steps=my["steps"])


def accelerate():
    from accelerate.utils import ProjectConfiguration
    accelerator = viaduct.Accelerator(cpu=True, project_config=ProjectConfiguration(
        str(FOLDER), automatic_checkpoint_naming=True))
    net, half, updates = Net(), Half(), 0
    net, optimizer, loader = accelerator.prepare(
        net, torch.optim.SGD(net.parameters(), 0.1), DataLoader(ROWS, 2, shuffle=True))
    for epoch in accelerator.epochs(3):
        for index, batch in accelerator.enumerate(loader):
            accelerator.backward(net(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
            if (epoch, index) == (1, 0):
                accelerator.set_trigger()
            if index == 2:
                accelerator.save_state()
            fault(4 * epoch + index)
            updates += 1
            half.kept += 1
        if epoch == 1:
            tell(trigger=accelerator.check_trigger())


def trainer():
    import transformers

    class Callback(transformers.TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            self.meters, self.chance = {"steps": Meter()}, random.Random(1)

        def on_step_end(self, args, state, control, **_):
            self.meters["steps"].update()
            self.drawn = self.chance.random()
            args.max_grad_norm += 1
            if state.global_step == 1:      # as if that step had taken long
                made._viaduct.progress._began_s -= LEAP_S
            fault(state.global_step - 1)

    callback, arguments = Callback(), transformers.TrainingArguments(
        FOLDER / "out", per_device_train_batch_size=2, use_cpu=True, report_to=[],
        save_strategy="no", disable_tqdm=True)
    made = viaduct.adapt(transformers.Trainer(Net(), arguments, train_dataset=ROWS,
                                              callbacks=[callback]))
    assert made.state.is_world_process_zero == (SITE == "a")
    is_whole = made.train().metrics["train_runtime"] > LEAP_S
    tell(is_whole=is_whole, count=callback.meters["steps"].count, drawn=callback.drawn,
         norm=arguments.max_grad_norm)


def lightning():
    import lightning.pytorch as pl
    import torchmetrics

    class Batches(pl.Callback):
        def __init__(self):
            self.metric = torchmetrics.SumMetric()

        def on_train_batch_start(self, *_):
            self.metric.update(1.0)

        def on_train_end(self, *_):
            self.of_all_sites = self.metric.compute().item()

    class Data(pl.LightningDataModule):
        def setup(self, stage):
            self.level = 0

        def train_dataloader(self):
            return DataLoader(ROWS, 2)

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.meter, self.hparams.beta = Net(), Meter(), 0

        def training_step(self, batch):
            self.meter.update()
            self.hparams.beta += 1
            data.level += 1
            self.log("rising", float(self.global_step))
            return self.net(**batch)["loss"]

        def on_train_batch_end(self, *_):
            self.logger.log_metrics({"extra": 1}, self.global_step - 1)
            self.logger.save()
            fault(self.global_step - 1)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    module, data, batches = Module(), Data(), Batches()
    saver = pl.callbacks.ModelCheckpoint(FOLDER / SITE, monitor="rising", save_last=True)
    pl.Trainer(max_epochs=3, strategy=viaduct.LightningStrategy(), callbacks=[saver, batches],
               logger=[pl.loggers.CSVLogger(FOLDER, "next"), pl.loggers.CSVLogger(FOLDER, "set", 7),
                       pl.loggers.TensorBoardLogger(FOLDER, "board")],
               log_every_n_steps=1, enable_progress_bar=False).fit(module, data)
    tell(count=module.meter.count, beta=module.hparams.beta, level=data.level,
         batches=batches.of_all_sites, last=torch.load(saver.last_model_path)["global_step"])


globals()[sys.argv[2]]()
