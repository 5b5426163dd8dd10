"""The Trainer of Hugging Face, and those of TRL, over all sites. The Trainer's own loop runs."""
from __future__ import annotations

import contextlib
import copyreg
import functools
import inspect
import itertools
import numbers
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, NoReturn, SupportsIndex, TypeVar

import torch
from transformers.trainer_utils import EvalLoopOutput, has_length

from ...adapter import launch
from ..adapt import OR_TORCHRUN, mix_in, naming_torchrun
from ..world import SiteLost, world
from .batches import ENDLESS, Evaluation, Training
from .checks import check_trainer
from .collectives import Collectives
from .flow import Flow
from .sources import check_tracked, unless_metric_is_away

if TYPE_CHECKING:
    from torch.utils.data import DataLoader
    from transformers import Trainer

T = TypeVar("T")
Base: Any = object      # mixins have the attributes of what they are mixed into


def adapt(trainer: Trainer, **export: object) -> None:
    if isinstance(trainer, _Trainer):
        trainer._viaduct.export.update(export)
        return
    check_trainer(trainer)
    world().repeats = False
    trainer._viaduct = flow = Flow(trainer, export)
    mix_in(_Trainer, trainer)
    mix_in(_Arguments, trainer.args)
    mix_in(_Accelerator, trainer.accelerator)
    trainer.args.__class__.writes = lambda _: flow.writes
    trainer.accelerator.flow = flow
    trainer.state.is_world_process_zero = world().is_first
    # The constructor has bound Accelerate's own method, which gathers objects inside the site.
    bound = trainer.gather_function
    if isinstance(bound, functools.partial) and (
            getattr(bound.func, "__self__", None) is trainer.accelerator):
        trainer.gather_function = functools.partial(
            getattr(trainer.accelerator, bound.func.__name__), **bound.keywords)
    trainer.callback_handler.callbacks.insert(0, flow)


class _Arguments(Base):
    """Mixed into TrainingArguments."""

    @property
    def world_size(self) -> int:
        # After the run, the world is one site, but a model card describes the training.
        if world().left and sys._getframe(1).f_globals.get("__name__") == "transformers.modelcard":
            return len(world().hooks.ranks)
        return world().size

    @property
    def process_index(self) -> int:
        return world().rank

    @property
    def should_save(self) -> bool:
        index = self.local_process_index if self.save_on_each_node else world().site_rank
        return index == 0 and bool(self.writes())

    @contextlib.contextmanager
    def main_process_first(self, *args: object, **options: object) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            if world().site_size > 1:
                stack.enter_context(super().main_process_first(*args, **options))
            yield

    def __reduce_ex__(self, _protocol: SupportsIndex) -> Any:
        """training_args.bin must load without Viaduct."""
        rebuild = copyreg._reconstructor  # type: ignore[attr-defined]
        return rebuild, (type(self).__bases__[1], object, None), vars(self)


class _Accelerator(Collectives):
    """Mixed into the Trainer's Accelerator."""

    flow: Flow

    def prepare_data_loader(self, data_loader: DataLoader[object],
                            device_placement: bool | None = None,
                            slice_fn_for_dispatch: Callable[..., object] | None = None) -> Any:
        if getattr(data_loader, "_is_accelerate_prepared", False):
            return data_loader
        kind = Training if self.flow.makes_batches else Evaluation
        return kind(world(), data_loader, self.dataloader_config, self.device)


class _Trainer(Base):
    """Mixed into a Trainer."""

    _viaduct: Flow
    current_flos: float

    def train(self, resume_from_checkpoint: str | bool | None = None, *args: object,
              **options: object) -> Any:
        if world().joined:
            raise RuntimeError("a run is one call of trainer.train(), and this is the second. "
                               "Start another run for it." + OR_TORCHRUN)
        check_trainer(self)
        if folder := launch().rehearsal_folder:
            self.args.output_dir, self.args.push_to_hub = folder, False
        # After a restart the script may find checkpoints in output_dir. The run's state is newer.
        self._viaduct.checkpoint = resume_from_checkpoint
        self.args.__class__.writes = lambda _: self._viaduct.writes     # trainers may share args
        takes_none = not inspect.signature(super().train).parameters        # a subclass's
        with naming_torchrun():
            result = super().train() if takes_none else super().train(None, *args, **options)
        if not world().joined:
            raise RuntimeError(f"{type(self).__name__}.train() has a loop of its own, which has "
                               "trained each site alone. Write the loop with viaduct.join."
                               + OR_TORCHRUN)
        self._viaduct.leave()
        return result

    def hyperparameter_search(self, *_args: object, **_options: object) -> NoReturn:
        raise RuntimeError("a run trains one model. Start one run for each trial." + OR_TORCHRUN)

    def is_world_process_zero(self) -> bool:
        return world().is_first

    def get_train_dataloader(self) -> Any:
        flow = self._viaduct
        # Where a callback or the script asks, the batches are no part of the training.
        flow.makes_batches = self.is_in_train and not world().joined
        try:
            batches = super().get_train_dataloader()
            if flow.makes_batches:
                if not isinstance(batches, Training):
                    raise TypeError("get_train_dataloader() must return "
                                    "self.accelerator.prepare(DataLoader(...)), so that the ranks "
                                    "of all sites get different samples." + OR_TORCHRUN)
                flow.batches = batches
        finally:
            flow.makes_batches = False
        return batches

    def _run_epoch(self, **given: Any) -> None:
        """All epochs: their number and length change when sites go or come."""
        progress = self._viaduct.progress
        assert progress
        progress.hold()
        for epoch in self._viaduct.epochs():
            super()._run_epoch(**{**given, "epoch": epoch, "steps_in_epoch": ENDLESS,
                                  "num_update_steps_per_epoch": ENDLESS,
                                  "start_time": given["start_time"] - progress.earlier_s})
        self.control.should_training_stop = True

    def get_batch_samples(self, epoch_iterator: Iterator[object], num_batches: int,
                          device: torch.device) -> Any:
        flow, group = self._viaduct, self.args.gradient_accumulation_steps

        def until_last() -> Iterator[Any]:
            """To ask for a batch behind the last would end the pass before its last step."""
            for batch in itertools.islice(epoch_iterator, group - flow.taken % group):
                flow.taken += 1
                world().in_site = world().local_steps       # until the step's end
                yield batch
                if flow.batches.end_of_dataloader:
                    return

        samples, count = super().get_batch_samples(until_last(), group, device)
        flow.counts_tokens = count is not None and self.args.average_tokens_across_devices
        if not samples:
            self.control.should_epoch_stop = True
        return samples, count

    def _get_num_items_in_batch(self, *args: object, **options: object) -> Any:
        """With data.sources each token counts with its site's weight, in the divisor too."""
        everyone = world()
        if not (everyone.has_sources and everyone.spans_sites and not everyone.in_phase
                and self.args.average_tokens_across_devices):
            with everyone.gathering_alike():
                return super()._get_num_items_in_batch(*args, **options)
        with everyone.inside_site(), everyone.gathering_alike():
            count = super()._get_num_items_in_batch(*args, **options)
        return None if count is None else everyone.mean(count / everyone.site_size) * everyone.size

    def training_step(self, *args: object, **options: object) -> torch.Tensor:
        """Averages where DDP has done so: before the Trainer unscales and clips."""
        flow, loss = self._viaduct, super().training_step(*args, **options)
        flow.loss += loss.detach()
        if self.accelerator.sync_gradients:
            total, flow.loss = flow.loss, 0.0
            # A loss that is divided by the tokens of all ranks needs no weight for larger batches.
            world().run.average(loss=total, count=1 if flow.counts_tokens else None)
        return loss  # type: ignore[no-any-return]

    def _maybe_log_save_evaluate(self, tr_loss: torch.Tensor, *args: object,
                                 **options: object) -> None:
        control = self.control
        if control.should_evaluate or control.should_save:
            world().hooks.end_round()       # with local steps, the sites' weights become one
        if control.should_log and self.state.global_step > self._globalstep_last_logged:
            # One exchange serves store_flos() too.
            losses, flos = zip(*world().gather_values([tr_loss.item(), self.current_flos]))
            tr_loss.fill_(world().mean_of(tr_loss.new_tensor(losses, device="cpu")).item())
            self._add_flos(flos)
        super()._maybe_log_save_evaluate(tr_loss, *args, **options)
        self._viaduct.has_flos = False      # no seal has it

    def store_flos(self) -> None:
        if self._viaduct.trains and not self._viaduct.has_flos:
            self._add_flos(world().gather_values(self.current_flos))
        self._viaduct.has_flos = False

    def _add_flos(self, of_ranks: Iterable[float]) -> None:
        self.state.total_flos += sum(of_ranks)
        self.current_flos, self._viaduct.has_flos = 0, True

    def log(self, logs: dict[str, object], *args: object, **options: object) -> None:
        if world().has_sources and (self.args.push_to_hub or any(
                base.__module__.startswith("transformers.integrations")
                for each in self.callback_handler.callbacks for base in type(each).__mro__)):
            check_tracked(logs, [self.train_dataset])
        super().log(logs, *args, **options)
        if self._viaduct.trains and self.state.log_history and world().is_first:
            world().run.log(**{
                name: value for name, value in self.state.log_history[-1].items()
                if isinstance(value, float) and name not in ("loss", "epoch", "learning_rate")
                and not name.endswith(("_runtime", "_per_second", "_time"))})

    # ---- evaluation ----
    def _evaluate(self, *args: object, **options: object) -> Any:
        if world().run.resumed and not self._viaduct.has_looped:
            return {}       # eval_on_start: the saved state has its result
        with unless_metric_is_away(self):
            return super()._evaluate(*args, **options)
        return {}

    def _determine_best_metric(self, *args: object, **options: object) -> Any:
        with unless_metric_is_away(self):
            return super()._determine_best_metric(*args, **options)
        return False

    def evaluate(self, *args: object, **options: object) -> Any:
        return self._whole(lambda: super(_Trainer, self).evaluate(*args, **options))

    def predict(self, *args: object, **options: object) -> Any:
        return self._whole(lambda: super(_Trainer, self).predict(*args, **options))

    def _whole(self, work: Callable[[], T]) -> T:
        """Outside the loop each site does all of it. Inside, it begins again if a site goes."""
        everyone = world()
        if not self._viaduct.trains or everyone.hooks.restoring:
            with everyone.inside_site():
                return work()
        while True:
            with contextlib.suppress(SiteLost), everyone.watched(), everyone.inside_site(False):
                return work()

    def _precompute_ref_logps(self, *args: object, **options: object) -> Any:
        """Of TRL's DPO and KTO: all ranks read a file that the main process writes."""
        with world().as_own_job():
            return super()._precompute_ref_logps(*args, **options)

    def evaluation_loop(self, *args: Any, **options: Any) -> Any:
        """All ranks take the first one's metrics, since other processors may round otherwise."""
        if world().has_sources:
            return self._evaluation_in_site(*args, **options)
        output = super().evaluation_loop(*args, **options)
        if world().spans_sites:
            mine = {name: value for name, value in output.metrics.items()
                    if isinstance(value, float)}
            output.metrics.update(world().gather_values(mine)[0])
        return output

    def _evaluation_in_site(self, dataloader: DataLoader[object], *args: object,
                            **options: object) -> Any:
        """Predictions and labels stay here. The numbers of the first site with samples count."""
        everyone = world()
        output, mine = EvalLoopOutput((), None, {}, 0), None
        with everyone.inside_site():
            if not has_length(dataloader) or len(dataloader):
                output = super().evaluation_loop(dataloader, *args, **options)
                mine = {name: value for name, value in (output.metrics or {}).items()
                        if isinstance(value, numbers.Real)}
        if not everyone.spans_sites:
            return output
        if everyone.hooks.guard:
            everyone.hooks.guard.check_texts("a metric's name", mine)
        told = [each for each in everyone.gather_values([output.num_samples, mine]) if each[1]]
        if len({count for count, _ in told}) > 1:
            everyone.hooks.notice("gather_incomplete", (
                "the sites evaluate on different numbers of samples, and the metrics of the first "
                "count. Give eval_dataset one entry per data set, which is [] at other sites"))
        count, metrics = told[0] if told else (output.num_samples, {})
        return output._replace(num_samples=count, metrics={**(output.metrics or {}), **metrics})

    # ---- files ----
    def _save_checkpoint(self, *args: object, **options: object) -> None:
        flow, state = self._viaduct, self.state
        if world().in_phase:        # output_dir has the files of the real run
            return
        flow.choose_writer()
        before = state.best_model_checkpoint
        super()._save_checkpoint(*args, **options)
        # The Trainer asks whether the folder exists, which differs between sites.
        state.best_model_checkpoint = before
        if state.best_global_step == state.global_step:
            state.best_model_checkpoint = self._folder(state.global_step)
            if self.args.load_best_model_at_end:
                flow.best.keep()

    def _save_optimizer_and_scheduler(self, *args: object, **options: object) -> None:
        """With FSDP it ignores should_save: all ranks write shards, or process 0 writes all."""
        if not self.is_fsdp_enabled:
            super()._save_optimizer_and_scheduler(*args, **options)
        elif self._viaduct.writes:
            with world().as_own_job():
                super()._save_optimizer_and_scheduler(*args, **options)

    def _folder(self, step: int) -> str:
        return os.path.join(self.args.output_dir, f"checkpoint-{step}")

    def _finalize_training(self, trial: object, num_train_samples: float, start_time: float,
                           *args: object, **options: object) -> Any:
        """The runtime and the speeds are those of the whole run, as the steps are."""
        start_time -= self._viaduct.progress.earlier_s if self._viaduct.progress else 0
        best = self.state.best_model_checkpoint
        if best and self.args.should_save and not self.args.load_best_model_at_end and (
                not os.path.isdir(best)):
            self.state.best_model_checkpoint = None     # from before this site came
        with world().inside_site():
            return super()._finalize_training(trial, num_train_samples, start_time, *args,
                                              **options)

    def _load_best_model(self) -> None:
        self._viaduct.best.load()
        folder = self.state.best_model_checkpoint
        lacks = self.args.should_save and not os.path.isdir(folder)
        if world().of_first_in_site(lacks):
            self.save_model(folder, _internal_call=True)
