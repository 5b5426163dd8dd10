"""Trains, records and exports in one process, with the parts that a run joins."""
from pathlib import Path

import torch

from viaduct.common.record import format as record
from viaduct.torchrun.export import choice
from viaduct.torchrun.export.recorder import Recorder
from viaduct.torchrun.export.trained import Comparison


class Rank:
    def __init__(self, rank=0, is_alone=True):
        self.step, self.stored = 0, []
        self.recorder = Recorder(rank, is_alone, self.stored.append, lambda: self.step)

    def train(self, model, loss, steps=2, rate=0.03, parameters=None):
        trained = [each for each in parameters or model.parameters() if each.requires_grad]
        optimizer = torch.optim.Adam(trained, rate)
        for _ in range(steps):
            optimizer.zero_grad()
            loss().backward()
            self.recorder.before_step(optimizer)
            optimizer.step()
            self.step += 1
        return self

    def saves(self):
        self.recorder.at_save(is_new=True)
        return self

    @property
    def record(self):
        return record.decode(self.stored[-1])


def comparison(ranks, kind="bare", path="model.safetensors", step=None, **options):
    saved = choice.Saved(path, kind, choice.Written(ranks[0].step if step is None else step, 0))
    return Comparison([each.record for each in ranks if each.stored], saved, options,
                      options.get("weights") is False)


def request(folder: Path, *formats):
    folder.mkdir(exist_ok=True)
    return {
        "dir": str(folder), "formats": list(formats), "quantize": None, "max_drop": 0.005,
        "max_total_drop": 0.02, "seed": 0, "trained": None, "checkpoint": "", "safetensors": True}
