"""One Trainer.fit as a loop of run.epochs(). Lightning asks for each batch, which begins a step."""
from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from ... import Run
from ...adapter import Hooks
from ..adapt import OR_TORCHRUN
from ..torch_objects import nested

if TYPE_CHECKING:
    from types import ModuleType

    from lightning.pytorch import Callback, Trainer
    from lightning.pytorch.strategies import DDPStrategy


class Fit:
    """Lightning sees it as the training DataLoader, and calls its hooks before all callbacks."""

    def __init__(self, trainer: Trainer, run: Run, data: object, planned_ranks: int) -> None:
        self._data, self._trainer = self._checked(data), trainer
        self._run, self._hooks = run, Hooks(run)
        self._loader, self._planned_ranks = run.loader(self._data), planned_ranks
        self._epochs: Iterator[int] | None = None
        self._epoch_count: int | None = None
        self._entered = False       # the epoch that Lightning is about to begin
        self._accumulation = trainer.accumulate_grad_batches
        self._batches: Any = None
        self._has_drawn = self._has_reloaded = self._is_stale = self._is_batch_open = False
        self._validates_as: tuple[int, int] | None = None

    @staticmethod
    def _checked(data: object) -> DataLoader[object]:
        if not isinstance(data, DataLoader):
            raise TypeError(f"the training data is a {type(data).__name__}, whose position a "
                            "restart cannot find. Give Lightning a torch.utils.data.DataLoader."
                            + OR_TORCHRUN)
        if not isinstance(data.dataset, IterableDataset) and not any(
                isinstance(each, DistributedSampler)
                for each in nested(data.batch_sampler or data.sampler)):
            raise ValueError("with use_distributed_sampler=False, Viaduct cannot know whether the "
                             "ranks have the same data set. Remove that option, and give each rank "
                             "the whole data set: the run divides it." + OR_TORCHRUN)
        return data

    def reloads(self, data: object) -> bool:
        """Takes the DataLoader that replaces the last one. False: it comes in addition."""
        if self._epochs is None or self._is_stale:
            return False
        self._data, self._has_reloaded, self._is_stale = self._checked(data), True, True
        if self._data.generator is None and not self._hooks.restoring:
            torch.empty((), dtype=torch.int64).random_()    # Lightning opens a new one twice
        return True

    def _reload_again(self) -> None:
        """After a restart, as in the epoch of the last reload."""
        trainer = self._trainer
        counts = trainer.fit_loop.epoch_progress.current
        if every := trainer.reload_dataloaders_every_n_epochs:
            epoch = counts.processed
            counts.processed -= epoch % every
            with trainer.strategy.without_exchanges():
                trainer.fit_loop.setup_data()
            counts.processed = epoch

    def __getattr__(self, name: str) -> Any:
        """Scripts read trainer.train_dataloader.dataset and the like."""
        if name.startswith("_") or name in ("state_dict", "load_state_dict"):
            raise AttributeError(name)
        return getattr(self._data, name)

    # ---- as a DataLoader ----
    def __len__(self) -> int:
        """Before the loop it follows the spec, so that each restart plans the same schedule."""
        if self._is_stale:      # the epoch's first batch corrects it
            return -(-len(self._data) // self._run.world_size)
        if self._epochs is not None:
            return len(self._loader)
        return self._hooks.pass_length(self._loader, self._planned_ranks)

    def __iter__(self) -> Iterator[Any]:
        # Lightning would read a stream one batch ahead, and so begin the next step too early.
        self._trainer.fit_loop._data_fetcher.prefetch_batches = 0
        if self._epochs is None and not self._run.resumed and self._data.generator is None:
            torch.empty((), dtype=torch.int64).random_()    # as DataLoader does at this place
            self._has_drawn = True
        return self

    def __next__(self) -> Any:
        is_first = self._batches is None
        if self._batches is None:
            with torch.random.fork_rng(devices=[], enabled=self._has_drawn):
                self._batches = iter(self._loader)
            self._has_drawn = False
        batch = next(self._batches)
        self._is_batch_open = True
        if is_first:
            self._begin_whole_step()
        self._follow_length()
        return batch

    def _begin_whole_step(self) -> None:
        """Lightning steps by its count of batches, which may be that of a site with another
        accumulation. If the script has changed its own, a short step is right."""
        trainer = self._trainer
        if trainer.accumulate_grad_batches != self._accumulation:
            return
        counts = trainer.fit_loop.epoch_loop.batch_progress.current
        self._loader.position -= (self._loader.position - 1) % self._accumulation
        extra = counts.ready - (self._loader.position - 1)
        for name in ("ready", "started", "processed", "completed"):
            setattr(counts, name, getattr(counts, name) - extra)

    def _follow_length(self) -> None:
        """An epoch's length changes when sites go or come, and a stream shows it at its end."""
        trainer, loop = self._trainer, self._trainer.fit_loop
        fetcher, taken = loop._data_fetcher, loop.epoch_loop.batch_progress.current.ready
        fetcher.fetched = taken
        if loop.max_batches != float("inf"):
            length, limit = len(self._loader), trainer.limit_train_batches
            allowed = min(length, limit) if isinstance(limit, int) else int(length * limit)
            fetcher.length = loop.max_batches = max(allowed, taken + 1)
            if isinstance(trainer.val_check_interval, float):
                trainer.val_check_batch = max(1, int(loop.max_batches * trainer.val_check_interval))
        elif isinstance(trainer.limit_train_batches, int):
            fetcher.length = trainer.limit_train_batches
        if not self._loader.has_next():
            fetcher.length = taken + 1

    # ---- hooks ----
    def start(self) -> None:
        """After on_train_start. A restart gets the counters of its epoch's beginning here."""
        trainer, hooks = self._trainer, self._hooks
        epochs = trainer.max_epochs if trainer.max_epochs >= 0 else None
        steps = trainer.max_steps if trainer.max_steps >= 0 else None
        hooks.check_length("epochs", epochs, f"has max_epochs={trainer.max_epochs}")
        hooks.check_length("steps", steps, f"has max_steps={trainer.max_steps}")
        self._epoch_count = None if steps else epochs
        limit = trainer.limit_train_batches
        is_cut = isinstance(limit, int) and trainer.num_training_batches >= limit
        hooks.plan_epochs(0 if is_cut else self._epoch_count or 0)
        self._epochs = hooks.epochs(self._epoch_count, strict=False)
        self._entered = next(self._epochs, None) is not None
        if steps:
            hooks.expect_steps(steps)
        if hooks.restoring:
            progress = trainer.fit_loop.epoch_progress
            for counts in (progress.total, progress.current):
                counts.ready = counts.started = counts.processed
        if self._entered:
            self._reload_again()

    def epoch_starts(self) -> None:
        """Before on_train_epoch_start."""
        assert self._epochs
        if not self._entered:
            next(self._epochs)
        self._entered = self._is_stale = False
        if self._has_reloaded:
            # Lightning would reload the validation too, with an exchange that a restart lacks.
            self._loader, self._validates_as = self._run.loader(self._data), None

    def batch_ends(self) -> None:
        """Before on_train_batch_end, and so before any validation."""
        self._is_batch_open = False
        if self._trainer.is_last_batch:
            self.pass_ends()
        place = self._run.rank, self._run.world_size
        if self._trainer.enable_validation and place != self._validates_as:
            self._validates_as = place
            self._divide_validation()

    def _divide_validation(self) -> None:
        """Lightning would do it once, with an exchange that a restarted site makes alone."""
        trainer, loop = self._trainer, self._trainer.fit_loop.epoch_loop.val_loop
        trainer.validating = True
        loop._combined_loader = None
        with trainer.strategy.without_exchanges():
            loop.setup_data()
        trainer.training = True

    def validation_starts(self) -> None:
        """With local steps, it must see the common weights."""
        if self._epochs is not None:
            self._hooks.end_round()

    def validation_ends(self) -> None:
        """The run's own pages get what the loggers get."""
        if self._epochs is not None:
            self._run.log(**{name: value for name, value in self._trainer.logged_metrics.items()
                             if name != "loss" and torch.as_tensor(value).numel() == 1})

    def pass_ends(self) -> None:
        """Lightning counts the batches, and so does not read the loader to its end."""
        batches, self._batches = self._batches, None
        if batches is not None:
            batches.close()
            if self._is_batch_open:     # on_train_batch_start gave -1, which is like a `break`
                self._hooks.end_round()
            self._hooks.end_pass(self._loader)

    def end(self) -> None:
        """After on_train_end. Unless all epochs are over, the loop counts as left early."""
        assert self._epochs
        if self._trainer.current_epoch == self._epoch_count:
            with contextlib.suppress(StopIteration):
                next(self._epochs)


def hooks_of(pl: ModuleType, strategy: DDPStrategy) -> Callback:
    """A callback that calls the strategy's Fit."""
    base: Any = pl.Callback

    class Hooks(base):
        def on_train_epoch_start(self, *_: object) -> None:
            strategy.fit.epoch_starts()

        def on_train_batch_end(self, *_: object) -> None:
            strategy.fit.batch_ends()

        def on_validation_start(self, *_: object) -> None:
            if strategy.fit is not None:
                strategy.fit.validation_starts()

        def on_validation_end(self, *_: object) -> None:
            if strategy.fit is not None:
                strategy.fit.validation_ends()

        def on_train_epoch_end(self, *_: object) -> None:
            strategy.fit.pass_ends()

    return Hooks()
