"""viaduct.Accelerator: Accelerate over all sites.

    from viaduct import Accelerator
    ...
    for epoch in accelerator.epochs(3):
"""
from __future__ import annotations

import contextlib
import os
import tempfile
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, TypeVar

import torch

try:
    import accelerate
except ImportError as why:
    raise ImportError("viaduct.Accelerator needs Accelerate: pip install accelerate") from why

from ... import Sources
from ...adapter import SourceError
from .. import portion_words
from ..adapt import OR_TORCHRUN, in_run, naming_torchrun
from ..export_defaults import of_accelerator
from ..first_site import FirstSite
from ..model_copies import ModelCopies
from ..world import world
from .collectives import Collectives, check_accelerator
from .prepared import Counter, Loader, Optimizer, Scheduler
from .sources import check_prepared, check_tracked

if TYPE_CHECKING:
    from torch.utils.data import DataLoader

Batch = TypeVar("Batch")
LOOP = ("Write the loop as `for epoch in accelerator.epochs(N)` around `for batch in loader`, so "
        "that a restart finds its place. The loader is the first that was prepared, or the one "
        "in accelerator.epochs(N, loader).")
WORDS = {"in state=": "in an object for accelerator.register_for_checkpointing()",
         "loader.enumerate()": "accelerator.enumerate(loader)",
         "run.mean(loss)": 'accelerator.reduce(loss, "mean")'}


class Alone(accelerate.Accelerator):
    """Accelerate's `Accelerator` with two more methods. In a run, a subclass spans all sites.

    Example:
        ```python
        accelerator = viaduct.Accelerator(gradient_accumulation_steps=4)
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        ```
    """

    def epochs(self, count: int, loader: Iterable[object] | None = None,
               **export: object) -> Iterator[int]:
        """Loops as `range(count)`, but a restart goes on in its epoch. The run ends with this loop.

        Args:
            count: All epochs, including those before a restart.
            loader: The prepared training loader, if it was not the first to be prepared.
            **export: What `run.export` takes.

        Returns:
            The numbers of the epochs that are left.

        Example:
            ```python
            for epoch in accelerator.epochs(3):
                for batch in loader:
                    train(batch)
            ```
        """
        return iter(range(count))

    def enumerate(self, loader: Iterable[Batch]) -> Iterator[tuple[int, Batch]]:
        """Loops as `enumerate(loader)`, but the numbers go on after a restart.

        Args:
            loader: A prepared loader.

        Returns:
            Each batch's number in its epoch, and the batch.

        Example:
            ```python
            for i, batch in accelerator.enumerate(loader):
                ends_step = i % 4 == 3
            ```
        """
        return enumerate(loader)


class InRun(Collectives, Alone):
    """It joins the run when the script first needs the other sites."""

    def __init__(self, *args: object, **options: object) -> None:
        super().__init__(*args, **options)
        check_accelerator(self)
        if (folder := os.environ.get("VIADUCT_RUN")) and not world().in_phase:
            world().first_site = world().first_site or FirstSite(folder)
        self._loaders: list[Loader] = []
        self._lead: Loader | None = None       # until this epoch has asked for its batches
        self._reading: list[str] = []           # the passes under way
        self._named: list[torch.nn.Module] = []
        self._copies: ModelCopies | None = None
        self._unsynced, self._loss, self._passes = 0, 0.0, 0
        self.looped = self._numbered = self._evaluated_alone = False
        self._awaits_step = False       # an optimizer has not used the last gradients
        self._averaged_step = -1

    # ---- preparing ----
    def prepare_model(self, model: torch.nn.Module, *args: object, **options: object) -> Any:
        prepared = super().prepare_model(model, *args, **options)
        self._named.append(prepared)
        self._copies = self._copies or ModelCopies()
        return prepared

    def prepare_data_loader(self, data_loader: DataLoader[object],
                            device_placement: bool | None = None,
                            slice_fn_for_dispatch: Callable[..., object] | None = None) -> Any:
        if getattr(data_loader, "_is_accelerate_prepared", False):
            return data_loader
        places = self.device_placement if device_placement is None else device_placement
        self._loaders.append(Loader(self, world(), data_loader, self.dataloader_config,
                                     self.device if places else None))
        return self._loaders[-1]

    def prepare_optimizer(self, *args: object, **options: object) -> Any:
        prepared = super().prepare_optimizer(*args, **options)
        if type(prepared) is Optimizer.__base__:
            prepared.__class__ = Optimizer
        return prepared

    def prepare_scheduler(self, scheduler: torch.optim.lr_scheduler.LRScheduler) -> Any:
        prepared = super().prepare_scheduler(scheduler)
        prepared.__class__ = Scheduler
        return prepared

    def _join(self) -> None:
        if world().joined:
            return
        models = self._named or self._models
        if not models:
            raise RuntimeError("the sites connect once they have the model. Call "
                               "accelerator.prepare(model, ...) before this line." + OR_TORCHRUN)
        handler = self.ddp_handler
        shares = not self.is_fsdp2 and (handler is None or handler.broadcast_buffers is not False)
        with self._copies.following(models) if self._copies else contextlib.nullcontext():
            world().join(models[0], {f"model{i}": each for i, each in enumerate(models) if i},
                         broadcast_buffers=shares, end_call="accelerator.end_training()",
                         words={**WORDS, **portion_words.of_accelerator(self)})

    # ---- the loop ----
    def epochs(self, count: int, loader: Iterable[object] | None = None,
               **export: Any) -> Iterator[int]:
        lead = loader if loader is not None else next(iter(self._loaders), None)
        if not isinstance(lead, Loader):
            raise TypeError("accelerator.epochs() needs a DataLoader that prepare() has returned."
                            + OR_TORCHRUN)
        if self.looped:
            raise RuntimeError("a run is one loop over accelerator.epochs(), and this is the "
                               "second. Write both as one, and choose by the epoch's number."
                               + OR_TORCHRUN)
        self._join()
        self._check_schedules()
        if isinstance(lead.dataset, Sources) and not lead.dataset.epoch_samples:
            raise SourceError("viaduct.Sources does not end, and neither would an epoch of "
                              "accelerator.epochs(). Give it epoch_samples=N.")
        run, self.looped = world().run, True
        run.state.update(
            {f"optimizer{i}": each.optimizer for i, each in enumerate(self._optimizers)},
            schedules=[each.scheduler for each in self._schedulers], scaler=self.scaler,
            registered=self._custom_objects, accumulation=Counter(self))
        for each in self._optimizers:
            each.optimizer.register_step_pre_hook(self._on_step)
        if guard := world().hooks.guard:
            for key in run.state:
                guard.check_only(key, tuple)
            guard.check_only("registered", lambda: [
                (type(each).__name__, each) for each in self._custom_objects])
            check_prepared(each.dataset for each in self._loaders if each is not lead)
        with naming_torchrun():
            lead.train().attach()
            world().hooks.plan_epochs(count)
            run.export(**of_accelerator(lead, self._loaders, export))
            if first_site := world().first_site:
                first_site.hooks = world().hooks
            for epoch in run.epochs(count):
                self._lead, world().in_pass = lead, False       # the last may have been left open
                yield epoch
        self._leave()

    def _check_schedules(self) -> None:
        scheduled = any("initial_lr" in each.param_groups[0] for each in self._optimizers)
        if scheduled and not self._schedulers and not any(
                hasattr(each, "optimizer") for each in self._custom_objects):
            raise RuntimeError("the optimizer has a schedule that a restart would begin again. "
                               "Give it to accelerator.register_for_checkpointing()." + OR_TORCHRUN)

    def enumerate(self, loader: Iterable[Batch]) -> Iterator[tuple[int, Batch]]:
        training = getattr(loader, "training", None)
        if loader is not self._lead or training is None:
            return enumerate(loader)
        self._numbered = True
        return ((training.loader.position - 1, batch) for batch in loader)

    def batches_of(self, loader: Loader) -> Iterator[Any]:
        trains = loader is self._lead
        if trains:
            self._lead = None
        elif world().spans_sites and self._averaged_step == world().run.step:
            with naming_torchrun():
                world().hooks.end_round()       # with local steps, the sites' weights become one
        self._evaluated_alone = world().left
        kind = "training" if trains else "evaluation"
        self._reading.append(kind)
        source: Any = loader.training if trains else loader.evaluation
        try:
            with naming_torchrun():
                for batch in source:
                    if trains:
                        self._check_accumulation()
                    yield batch
        finally:
            self._reading.remove(kind)

    def _on_step(self, *_: object) -> None:
        self._awaits_step = False

    def _check_accumulation(self) -> None:
        """A count by enumerate(loader) would begin at 0 again after a restart."""
        idle, self._awaits_step = self._awaits_step, False
        skipped = any(each.step_was_skipped for each in self._optimizers)
        if idle and not skipped and not self._numbered:
            raise RuntimeError(
                "the script accumulates gradients by a count of its own, which a restart would "
                "shift. Use Accelerator(gradient_accumulation_steps=N) with accumulate(), or loop "
                "with `for i, batch in accelerator.enumerate(loader)`." + OR_TORCHRUN)

    @contextlib.contextmanager
    def no_sync(self, model: torch.nn.Module) -> Iterator[None]:
        self._unsynced += 1
        try:
            with super().no_sync(model):
                yield
        finally:
            self._unsynced -= 1

    def backward(self, loss: torch.Tensor, **options: object) -> None:
        """Averages where DDP has done so: before the script unscales and clips."""
        if self._reading != ["training"]:
            raise RuntimeError(f"accelerator.backward() is outside the run's loop, or inside the "
                               f"loop over another loader. {LOOP}" + OR_TORCHRUN)
        super().backward(loss, **options)
        self._awaits_step = self.sync_gradients
        self._loss += loss.detach() / self.gradient_accumulation_steps
        self._passes += 1
        if self.sync_gradients and not self._unsynced:
            if self._passes < self.gradient_accumulation_steps:     # an epoch's short last step
                self._loss *= self.gradient_accumulation_steps / self._passes
            total, self._loss, self._passes = self._loss, 0.0, 0
            with naming_torchrun():
                world().run.average(loss=total)
            self._averaged_step = world().run.step

    def _leave(self) -> None:
        if world().joined and not world().left:
            world().leave()

    def end_training(self) -> None:
        """Also ends a run whose loop the script has left by `break`."""
        self._leave()
        super().end_training()

    # ---- values and files ----
    def _before_collective(self) -> None:
        self._join()
        if world().left and not self._evaluated_alone:
            warnings.warn("the run has ended with the loop over accelerator.epochs(), so this "
                          "gather or reduce spans one site. Move it into the loop.", stacklevel=3)

    def gather(self, tensor: object) -> Any:
        self._before_collective()
        return super().gather(tensor)

    def gather_for_metrics(self, input_data: object, use_gather_object: bool = False) -> Any:
        self._before_collective()
        return super().gather_for_metrics(input_data, use_gather_object)

    def reduce(self, tensor: object, reduction: str = "sum", scale: float = 1.0) -> Any:
        self._before_collective()
        return super().reduce(tensor, reduction, scale)

    def pad_across_processes(self, tensor: object, dim: int = 0, pad_index: int = 0,
                             pad_first: bool = False) -> Any:
        self._before_collective()
        return super().pad_across_processes(tensor, dim, pad_index, pad_first)

    def init_trackers(self, *args: object, **options: object) -> None:
        if world().writes:
            super().init_trackers(*args, **options)

    def log(self, values: dict[str, object], *args: object, **options: object) -> None:
        if world().has_sources and self.trackers:
            check_tracked(values, (each.dataset for each in self._loaders))
        super().log(values, *args, **options)
        if world().spans_sites:
            world().run.log(**{name: value for name, value in values.items()
                               if isinstance(value, (int, float)) and name != "loss"})

    def save(self, *args: object, **options: object) -> None:
        if world().writes:
            super().save(*args, **options)

    def save_model(self, *args: object, **options: object) -> None:
        if world().writes:
            super().save_model(*args, **options)

    def save_state(self, output_dir: str | None = None, *args: object, **options: object) -> Any:
        if not world().writes:
            self.project_configuration.iteration += 1       # this site may become the first
            return output_dir
        if self.project_configuration.automatic_checkpoint_naming and (
                world().joined and world().run.resumed):
            self._set_aside(f"checkpoint_{self.save_iteration}")
        return super().save_state(output_dir, *args, **options)

    def _set_aside(self, name: str) -> None:
        """A restart repeats steps, and Accelerate refuses a folder that exists."""
        folder = os.path.join(self.project_dir, "checkpoints", name)
        if world().site_rank == 0 and os.path.exists(folder):
            os.rename(folder, tempfile.mkdtemp(prefix=f"{name}.set-aside.", dir=self.project_dir))
        self.wait_for_everyone()

    def load_state(self, *args: object, **options: object) -> None:
        raise RuntimeError("a run restores its own state, and only its first site has the files "
                           "of save_state(). Use `viaduct run SPEC --dir RUN --resume`."
                           + OR_TORCHRUN)

    def skip_first_batches(self, *args: object, **options: object) -> None:
        raise RuntimeError("a run goes on at its next batch by itself. Remove "
                           "skip_first_batches()." + OR_TORCHRUN)

    def split_between_processes(self, *args: object, **options: object) -> Any:
        if not world().left:
            raise RuntimeError("split_between_processes() would give each site all inputs. Take "
                               "inputs[accelerator.process_index::accelerator.num_processes]."
                               + OR_TORCHRUN)
        self._evaluated_alone = True
        return super().split_between_processes(*args, **options)


Accelerator = InRun if in_run() else Alone
