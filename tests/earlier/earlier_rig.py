"""Trains scripts of the earlier interface in this process, against tests/oracle's fake servers."""
import gc
import importlib.util
import sys

import harness
import torch
from torch import nn
from torch.nn import functional

sys.path[:0] = [str(harness.ROOT / "python")]
# Not by sys.path: libraries try to import names that are scripts in that folder.
_spec = importlib.util.spec_from_file_location(
    "pytorch_servers", harness.ROOT / "tests/oracle/pytorch_servers.py")
fake = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(fake)
Run = importlib.import_module("viaduct.run").Run

SAMPLES, BATCH = 64, 16
_numbers = torch.Generator().manual_seed(5)
X = torch.randn(SAMPLES, 8, generator=_numbers)
DATA = torch.utils.data.TensorDataset(X, X[:, :4].argmax(1))


def servers(lanes=4, steps=8, batch=BATCH, samples=SAMPLES, **more):
    """With 4 lanes the model gets 4 samples, as many as there are classes."""
    return fake.Servers(samples, batch, lanes, steps, **more)


class Script:
    """A right script. The tests change one part each."""

    size = BATCH
    data = DATA
    lanes, steps, every = 4, 8, 1

    def build(self):
        return nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 4))

    def make_optimizer(self):
        return torch.optim.SGD(self.model.parameters(), lr=0.1)

    def join_options(self):
        """Called last before the join."""
        return {}

    def joined(self):
        pass

    def loader(self):
        return self.run.loader(self.data, self.size)

    def loss(self, x, y):
        return functional.cross_entropy(self.model(x), y)

    def before(self, x, y):
        pass

    def between(self):
        pass

    def after(self):
        pass

    def epoch_end(self):
        pass

    def loop(self, until):
        loader = self.loader()
        for epoch in self.run.epochs():
            self.epoch = epoch
            for x, y in loader:
                if self.run._step == until:
                    return
                self.before(x, y)
                self.loss(x, y).backward()
                self.between()
                self.optimizer.step()
                self.model.zero_grad()
                self.turns += 1
                self.after()
            self.epoch_end()
        self.run.leave()

    def set_lr(self, value):
        self.optimizer.param_groups[0]["lr"] = value

    def train(self, served=None, until=None):
        """As one process, which dies at step `until`. Returns the servers."""
        served = served or servers(self.lanes, self.steps, every=self.every)
        fake.serve(served)
        gc.collect()
        torch.manual_seed(3)
        self.turns = 0
        self.model = self.build()
        self.optimizer = self.make_optimizer()
        self.run = Run(self.model, self.optimizer, len(self.data), every=self.every,
                       **self.join_options())
        try:
            self.joined()
            self.loop(until)
        except Exception as why:
            self.run._fail(str(why))
            raise
        finally:
            self.run._let_go()
        return served


def script(**parts):
    """A class of script with these parts replaced."""
    return type("Changed", (Script,), parts)
