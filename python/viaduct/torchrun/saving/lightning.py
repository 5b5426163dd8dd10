"""Lets Lightning save on request, and keep its global batch."""
from __future__ import annotations

import dataclasses
import functools
import math
import traceback
import weakref
from fractions import Fraction
from typing import Any, Callable

from ... import patches
from .. import channel
from . import batches, chances, lightning_data, lightning_files, lightning_hooks

Original = Callable[..., Any]
TUNERS = "lightning.pytorch.tuner.", "pytorch_lightning.tuner."
ON_REQUEST = "viaduct_on_request"   # in the loops' state of such a save: the steps of its epoch


@dataclasses.dataclass
class _Fit:
    """What Viaduct knows of one Trainer."""

    factor: Fraction | None = None      # its accumulation, relative to that of the whole world
    raised: Fraction = Fraction(1)      # relative to what the program has chosen
    saves_on_request: bool = False
    is_searching: bool = False          # its Tuner makes steps, and will undo them
    has_loaded: bool = False            # its counts of batches are still those of a save
    asked_epoch_steps: int | None = None    # ON_REQUEST of that save, until its epoch begins


_fits: weakref.WeakKeyDictionary[Any, _Fit] = weakref.WeakKeyDictionary()


def _of(trainer: Any) -> _Fit:
    return _fits.setdefault(trainer, _Fit())


def _length(loop: Any) -> int:
    return int(loop.max_batches) if math.isfinite(loop.max_batches) else 0


def _epoch_steps(trainer: Any) -> int:
    return math.ceil(_length(trainer.fit_loop) / int(trainer.accumulate_grad_batches))


def _obstacle_to_other_ranks(trainer: Any, loaders: list[Any]) -> str:
    kinds = {kind.__name__ for each in (trainer.strategy, *trainer.callbacks)
             for kind in type(each).__mro__}
    if found := kinds & {"DeepSpeedStrategy", "ModelParallelStrategy",
                         "GradientAccumulationScheduler"}:
        return f"it uses {min(found)}"
    if not trainer.lightning_module.automatic_optimization:
        return "Lightning does not accumulate with manual optimization"
    if any(map(lightning_data.has_state, loaders)):
        return "its loader's state fits only as many ranks"
    return ""


def _setup_data(original: Original, loop: Any) -> None:
    """Sets the accumulation for this world, before Lightning computes a schedule's length."""
    before, trainer = loop._combined_loader, loop.trainer
    original(loop)
    if loop._combined_loader is before or trainer.world_size != batches.world_size():
        return
    fit, loaders = _of(trainer), loop._combined_loader.flattened
    if fit.factor is None:
        samples, given = lightning_data.batch_size(loaders[0]), trainer.accumulate_grad_batches
        obstacle = _obstacle_to_other_ranks(trainer, loaders)
        trainer.accumulate_grad_batches = batches.fit(samples, given, obstacle)
        batches.begin(samples, trainer.accumulate_grad_batches, _length(loop))
        fit.factor = Fraction(trainer.accumulate_grad_batches, batches.known().rank_batches)
        fit.raised = Fraction(trainer.accumulate_grad_batches, given)
    if fit.raised != 1 and type(trainer.val_check_interval) is int:
        trainer.val_check_batch = math.ceil(trainer.val_check_interval * fit.raised)


def _is_called_by_tuner() -> bool:
    return any(frame.f_globals.get("__name__", "").startswith(TUNERS)
               for frame, _ in traceback.walk_stack(None))


def _run(original: Original, loop: Any) -> None:
    trainer = loop.trainer
    loop.setup_data()
    fit, progress = _of(trainer), loop.epoch_loop.batch_progress
    if fit.has_loaded and fit.factor:
        progress.load_state_dict(lightning_data.scaled(progress.state_dict(), fit.factor))
    fit.has_loaded, obstacle = False, ""
    fit.is_searching = _is_called_by_tuner()
    spans_world = trainer.world_size == batches.world_size()
    if fit.is_searching:
        obstacle = "Lightning's Tuner is still searching"
    elif not spans_world:
        obstacle = "Lightning does not train one model on all ranks"
    elif not lightning_files.saver(trainer):
        obstacle = "Lightning has no ModelCheckpoint with save_last=True in checkpoint.folder"
    try:
        with chances.offered(obstacle, spans_world and not fit.is_searching):
            original(loop)
    finally:
        fit.is_searching = False


def _state_of_loops(original: Original, connector: Any) -> Any:
    """Saves the counts of batches that the whole world would have, so torchrun can load them."""
    state, fit = original(connector), _of(connector.trainer)
    own, key = state["fit_loop"], "epoch_loop.batch_progress"
    if fit.factor and not fit.has_loaded:
        own[key] = lightning_data.scaled(own[key], 1 / fit.factor)
    if fit.saves_on_request:
        own["epoch_loop.state_dict"][ON_REQUEST] = _epoch_steps(connector.trainer)
    return state


def _load(original: Original, loop: Any, state: dict[str, Any]) -> None:
    original(loop, state)
    fit = _of(loop.trainer)
    fit.has_loaded, fit.asked_epoch_steps = True, state.get(ON_REQUEST)


def _begin_epoch(original: Original, loop: Any, fetcher: Any) -> None:
    """Skips the batches before a save on request. Lightning would read them again."""
    trainer, fit = loop.trainer, _of(loop.trainer)
    steps, fit.asked_epoch_steps = fit.asked_epoch_steps, None
    if steps is not None:
        lightning_hooks.begin_epoch_again(trainer)
    original(loop, fetcher)
    if steps is None:
        return
    loaders, done = trainer.fit_loop._combined_loader.flattened, loop.batch_progress.current.ready
    if steps == _epoch_steps(trainer) and len(loaders) == 1 and lightning_data.can_skip(loaders[0]):
        lightning_data.skip(fetcher, loaders[0], done)
        fetcher.fetched = done
    elif not all(map(lightning_data.has_state, loaders)):
        channel.notice("epoch_begins_again", (
            f"Lightning resumes after batch {done} of an epoch, but its loader has no state. "
            "Unless the program restores its place, it repeats the first batches and leaves out "
            "the last ones. Use torchdata's StatefulDataLoader"))
    # Or this epoch's end would not step a schedule that follows a metric.
    trainer.fit_loop._restarting = False


def _after_batch(original: Original, loop: Any, *arguments: Any) -> None:
    original(loop, *arguments)
    trainer = loop.trainer
    if _of(trainer).is_searching:   # a callback may search in the middle of the training
        return
    stops = trainer.should_stop and trainer.fit_loop._can_stop_early    # not before min_epochs
    if loop._should_accumulate() or loop._is_training_done or stops or (
            not chances.is_due()) or not (save := lightning_files.saver(trainer)):
        return
    _of(trainer).saves_on_request = True
    save()
    _of(trainer).saves_on_request = False
    if writer := getattr(trainer.strategy.checkpoint_io, "_executor", None):
        writer.submit(int).result()     # AsyncCheckpointIO has one thread
        if error := trainer.strategy.checkpoint_io._error:
            raise error
    for logger in trainer.loggers:
        logger.save()
    chances.saved()


def install() -> None:
    wrappers: dict[str, Original] = {
        "setup_data": _setup_data, "run": _run, "_get_loops_state_dict": _state_of_loops,
        "on_load_checkpoint": _load, "on_run_start": _begin_epoch, "on_advance_end": _after_batch}
    for package in "lightning.pytorch", "pytorch_lightning":
        patches.wrap_all(package, {name: wrappers[name.rpartition(".")[2]]
                                   for name in patches.LIGHTNING_LOOPS if name.startswith(package)},
                         functools.partial(chances.tell_unknown_version, package))
