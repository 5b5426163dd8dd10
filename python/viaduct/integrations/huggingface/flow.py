"""Joins a Trainer to the run, counts its epochs, and chooses the site that writes its files."""
from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import transformers

from ...adapter import launch
from .. import portion_words
from ..adapt import OR_TORCHRUN
from ..export_defaults import of_trainer
from ..torch_objects import is_stateful
from ..world import TRAINER_WORDS, site_of, world
from .batches import Training
from .sources import LOGGED_WORDS, check_best_model
from .state import Attributes, Best, Progress, held_by, named_callbacks

if TYPE_CHECKING:
    from transformers import Trainer, TrainerControl, TrainerState, TrainingArguments


class Flow(transformers.TrainerCallback):
    """The adapter's own state. It is the first callback, so the others see what it corrects."""

    def __init__(self, trainer: Trainer, export: dict[str, Any]) -> None:
        self.trainer, self.export = trainer, export
        self.makes_batches = self.has_looped = self.counts_tokens = False
        self.planned_steps = 0
        self.has_flos = False       # the logged loss has just brought those of all ranks
        self.batches: Training
        self.progress: Progress | None = None
        self.best: Best
        self.checkpoint: Any = None     # resume_from_checkpoint
        self.epoch, self.taken, self.loss = 0, 0, 0.0
        self.callbacks: dict[str, Any] = {}

    @property
    def trains(self) -> bool:
        """From the join to the end of the loop."""
        return self.progress is not None and not self.progress.ended

    @property
    def writes(self) -> bool:
        """Whether this site writes the Trainer's files. Of sites that share a folder, one does."""
        if self.progress is None:
            return world().writes
        return self.progress.writes

    def _mark(self, site: str) -> Path:
        return Path(self.trainer.args.output_dir, f".viaduct-site-{site}")

    def choose_writer(self) -> None:
        """Collective in the site. An exchange since the marks were made has shown them all."""
        assert self.progress
        sites = list(map(site_of, world().readers))
        earlier = set(sites[:sites.index(site_of(world().reader))])
        marks = set(Path(self.trainer.args.output_dir).glob(".viaduct-site-*"))    # NFS lists anew
        alone = not any(self._mark(site) in marks for site in earlier)
        self.progress.writes = world().of_first_in_site(alone)

    def on_train_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl,
                       **_: object) -> None:
        trainer = self.trainer
        self.progress, self.best = Progress(trainer), Best(trainer.model)
        self.callbacks = named_callbacks(trainer)
        named = {"optimizer": trainer.optimizer.optimizer, "schedule": trainer.lr_scheduler,
                 "scaler": trainer.accelerator.scaler, "trainer": self.progress, "best": self.best,
                 **{name: each if is_stateful(each) else Attributes(each)
                    for name, each in self.callbacks.items()}}
        mark = self._mark(launch().site)
        if world().site_rank == 0 and not world().in_phase:
            mark.parent.mkdir(parents=True, exist_ok=True)
            mark.touch()
        shares = args.ddp_broadcast_buffers is not False and not trainer.is_fsdp_enabled
        world().join(trainer.model_wrapped, named, broadcast_buffers=shares,
                     words={**TRAINER_WORDS, **portion_words.of_trainer(trainer)})
        if guard := world().hooks.guard:
            guard.allow_words(LOGGED_WORDS)
            check_best_model(trainer)
        if not world().in_phase:        # callbacks open their files now
            self.choose_writer()
        self.batches.attach()
        world().run.export(**of_trainer(trainer, self.export))
        state.is_world_process_zero = world().is_first and not world().in_phase
        self._check_run(args, state)

    def _check_run(self, args: TrainingArguments, state: TrainerState) -> None:
        if world().in_phase:
            return
        hooks, epochs = world().hooks, args.num_train_epochs if args.max_steps < 0 else None
        hooks.check_length("steps", state.max_steps, f"trains {state.max_steps} steps")
        hooks.check_length("epochs", epochs,
                           f"trains {epochs} epochs" if epochs else "counts steps")
        if self.checkpoint and not world().run.resumed:
            raise ValueError(
                "resume_from_checkpoint is set, but this run is new. To go on with a run, use "
                "`viaduct run SPEC --dir RUN --resume`. To start from the weights of a checkpoint, "
                "load them with from_pretrained. To start anew, empty output_dir." + OR_TORCHRUN)
        self.planned_steps = state.max_steps
        hooks.plan_epochs(epochs or 0, state.max_steps)
        if world().run.world_size != world().planned_size and (not epochs or world().has_sources):
            hooks.notice("schedule_kept", f"The Trainer makes {state.max_steps} steps, as the "
                         f"{world().planned_size} ranks of the spec would. Fewer ranks get through "
                         "fewer epochs in these steps. "
                         "To train all epochs, remove sync.between.wait.")

    def on_step_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl,
                      **_: object) -> None:
        self.best.add_thawed()

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl,
                    **_: object) -> None:
        world().in_site = False
        loader = self.batches.loader
        try:
            length = len(self.batches) if self.batches.is_stream else len(loader)
        except TypeError:
            length = state.max_steps * args.gradient_accumulation_steps
        state.epoch = self.epoch + loader.position / max(length, loader.position)
        if (read := world().hooks.epochs_read) is not None:
            state.epoch = read
            self._move_end(state, len(loader))

    def _move_end(self, state: TrainerState, length: int) -> None:
        """The Trainer stops at max_steps, but the script has asked for epochs."""
        args = self.trainer.args
        left = (args.num_train_epochs - (state.epoch or 0)) * math.ceil(
            length / args.gradient_accumulation_steps)
        before = state.max_steps
        state.max_steps = state.global_step + max(math.ceil(left - 1e-9), 0)
        if state.max_steps != before:
            world().hooks.expect_steps(state.max_steps)

    def on_epoch_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl,
                     **_: object) -> None:
        if not self.taken and self.batches.loader.position:     # a restart with other ranks
            control.should_training_stop = False

    def _guard_state(self) -> None:
        """A subclass or a callback may keep a batch in an attribute, or log a text."""
        guard = world().hooks.guard
        if not guard:
            return
        for key, value in world().run.state.items():
            if isinstance(value, (Progress, Attributes)):
                guard.check_only(key, value.parts)
            elif key in self.callbacks:
                guard.check_only(key, {type(value).__name__: value}.items)
            elif isinstance(value, dict):       # of held_by()
                guard.check_only(key, value.items)
            elif key in ("optimizer", "schedule", "scaler", "best"):
                guard.check_only(key, tuple)

    def epochs(self) -> Iterator[int]:
        """Until the Trainer stops, which its steps decide."""
        assert self.progress
        trainer, run, progress = self.trainer, world().run, self.progress
        for name, callback in self.callbacks.items():
            if not is_stateful(callback):
                run.state[f"{name}/objects"] = held_by(callback, trainer)
        self._guard_state()
        first = self.has_looped = True
        for self.epoch in world().hooks.epochs(None):
            state, self.taken = trainer.state, 0
            if first and run.step and not run.resumed:      # from a run of the earlier interface
                state.global_step = trainer._globalstep_last_logged = run.step
            if world().hooks.epochs_read is not None:
                if first and progress.epochs != (epochs := trainer.args.num_train_epochs):
                    progress.ended = False
                    world().hooks.notice("schedule_changed", (
                        f"The Trainer's schedule had {progress.epochs:g} epochs and now has "
                        f"{epochs:g}."))
                # Only a callback ends the loop before max_steps, and that end stays.
                progress.ended &= state.global_step < progress.max_steps
                state.epoch = max(state.epoch or 0, self.epoch * (not progress.ended))
                self._move_end(state, len(self.batches))
            elif first and progress.max_steps != state.max_steps:
                progress.ended = False
                world().hooks.notice("schedule_changed", (
                    f"The Trainer's schedule had {progress.max_steps} steps and now has "
                    f"{state.max_steps}. Set max_steps if other ranks shall not change it."))
            if progress.ended or state.global_step >= state.max_steps:
                world().hooks.finish_restore()
                break
            if first or state.max_steps != self.planned_steps:
                world().hooks.expect_steps(state.max_steps)
            if run.resumed or not first:
                trainer.control.should_training_stop = False
                trainer.control = trainer.callback_handler.on_epoch_begin(
                    trainer.args, state, trainer.control)
            first = False
            yield self.epoch
            if trainer.control.should_training_stop:
                break
        if not progress.ended:
            trainer.store_flos()        # a restart from the last seal makes no exchange
            self.choose_writer()
        progress.end()

    def leave(self) -> None:
        world().leave()
        if world().site_rank == 0:
            self._mark(world().run.site).unlink(missing_ok=True)
