"""Continues a run of the earlier interface in a script with its own loop.

That interface, `viaduct.join(model, optimizer, samples)`, existed up to 0.5.0. `viaduct run --from`
gives its checkpoint to the ported script, and checkpoint/earlier_format.py reads it.
"""
from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path

import torch

from ...common.local_steps.outer import Outer
from ...common.tensors.inventory import Inventory
from ..checkpoint import earlier_schedules
from ..checkpoint.earlier_format import Checkpoint
from ..data.loader import Loader
from ..position import EPOCHS, Position
from .loader_set import LoaderSet
from .resume import Start


class Migration(Start):
    """Begins the script's first loop at the saved step. The model has its weights already.

    The run's first seal holds all that this class has loaded. A restart before that seal loads it
    again.
    """

    def __init__(self, folder: Path, model: torch.nn.Module, named: Mapping[str, object], *,
                 position: Position, loaders: LoaderSet, outer: Outer | None) -> None:
        self._folder, self._model, self._named = folder, model, named
        self._position, self._loaders, self._outer = position, loaders, outer
        with contextlib.closing(Checkpoint(folder)) as saved:
            self.step, self.epoch, self._fraction = saved.step, saved.epoch, saved.fraction
        # A checkpoint at the end of an epoch came before the code behind the inner loop.
        self._lacks_epoch_end = self.epoch > 0 and not self._fraction
        self._is_loaded = False
        position.begin_first_loop_at(step=self.step, epoch=self.epoch)

    def expect_epochs(self, count: int) -> None:
        """Lets the loop begin with the trained epoch, if the checkpoint lacks its end."""
        if self._lacks_epoch_end and self.epoch <= count:
            self._position.begin_first_loop_at(step=self.step, epoch=self.epoch - 1)

    @property
    def is_epoch_trained(self) -> bool:
        position = self._position
        return position.loop == 1 and position.kind == EPOCHS and position.at < self.epoch

    def loop_begins(self, count: int | None, at: int) -> None:
        if self._is_loaded:
            return
        # In a loop over steps, nothing shows which code belongs to the end of an epoch.
        if self._lacks_epoch_end and self._position.kind != EPOCHS:
            raise ValueError(
                f"--from: step {self.step} ends an epoch, and its checkpoint was written before "
                "the script's code for that end, such as a scheduler's step. run.steps() cannot "
                "repeat that code. Loop over run.epochs(), which does, or give --from a "
                "checkpoint from inside an epoch. `viaduct ckpt ls` lists a run's checkpoints.")
        self._is_loaded = True
        inventory = Inventory(self._model, self._named)
        with contextlib.closing(Checkpoint(self._folder)) as saved:
            saved.fill_average(inventory)
            optimizer = saved.optimizer_in(inventory)
            earlier_schedules.restore(saved.schedule(), optimizer, self._named.values(),
                                      skipped=saved.last_skipped)
            saved.fill_optimizer(optimizer, inventory)
            if self._outer:
                saved.fill_outer(self._outer, inventory)
        if self._position.kind == EPOCHS:
            for loader in self._loaders:
                loader.begin_at(self.epoch, {})

    def arrive(self) -> None:
        if not self._is_loaded:
            raise ValueError("--from: a run of the earlier interface can go on only in a loop over "
                             "run.epochs() or run.steps(), or in a Trainer.")
        fraction, self._fraction = self._fraction, 0.0
        if fraction and isinstance(self._loaders.lead, Loader):
            self._loaders.lead.skip(fraction)
