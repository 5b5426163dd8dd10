"""Lets a Hugging Face Trainer save on request, and keep its global batch."""
from __future__ import annotations

import contextlib
import importlib
from typing import Any, Callable

from ... import patches
from .. import channel
from . import batches, chances

Original = Callable[..., Any]

_fitted: list[tuple[Any, int]] = []     # arguments, with the accumulation that Viaduct gave them


def _spans_world(args: Any) -> bool:
    return bool(args.world_size == batches.world_size())


def _splits_batches(args: Any) -> bool:
    """Returns whether the batch size is that of all ranks together."""
    return bool(getattr(args.accelerator_config, "split_batches", False))


def _obstacle_to_other_ranks(args: Any) -> str:
    if args.deepspeed or getattr(args, "deepspeed_plugin", None):
        return "a save of DeepSpeed loads only with as many ranks"
    return "it has a parallelism_config" if getattr(args, "parallelism_config", None) else ""


def _fit(args: Any) -> None:
    if _spans_world(args) and not _splits_batches(args):
        given = args.gradient_accumulation_steps
        count = batches.fit(args.train_batch_size, given, _obstacle_to_other_ranks(args))
        if count != given:
            args.gradient_accumulation_steps = count
            _fitted.append((args, count))


def _make_accelerator(original: Original, trainer: Any) -> Any:
    """Fits the accumulation again, as the program may have set it since it made its arguments."""
    _fit(trainer.args)
    return original(trainer)


def _obstacle_to_saves(args: Any, state: Any) -> str:
    if not _spans_world(args) or state.is_hyper_param_search:
        return "its Trainer does not train one model on all ranks"
    if args.save_only_model:
        return "with save_only_model, a Trainer's save lacks the optimizer"
    return "" if chances.is_in_folder(args.output_dir) else (
        "the Trainer's output_dir is outside checkpoint.folder")


class _Loop:
    """Follows the Trainer's events, after the program's own callbacks."""

    def __init__(self) -> None:
        self._offer = contextlib.ExitStack()
        self._is_due = False

    def train(self, original: Original, *arguments: Any, **keywords: Any) -> Any:
        with self._offer:
            return original(*arguments, **keywords)

    def _begin(self, args: Any, state: Any, loader: Any) -> None:
        self._offer.close()
        if _spans_world(args) and not _splits_batches(args):
            try:
                length = len(loader)
            except TypeError:
                length = 0
            count = args.gradient_accumulation_steps
            batches.begin(args.train_batch_size, count, length,
                          any(each is args and its == count for each, its in _fitted))
        if args.ignore_data_skip and not float(state.epoch or 0).is_integer():
            channel.notice("epoch_begins_again", (
                f"the Trainer resumes after step {state.global_step} with ignore_data_skip. Unless "
                "the program restores its place in the data, it repeats the first batches"))
        self._offer.enter_context(chances.offered(_obstacle_to_saves(args, state),
                                                  _spans_world(args)))

    def event(self, original: Original, handler: Any, event: str, args: Any, state: Any,
              *arguments: Any, **keywords: Any) -> Any:
        control = original(handler, event, args, state, *arguments, **keywords)
        if event == "on_train_begin":
            self._begin(args, state, handler.train_dataloader)
        elif event == "on_train_end":
            self._offer.close()
        elif event == "on_save" and self._is_due:
            self._is_due = False
            # After its last step, a resumed Trainer would make one more.
            if not control.should_training_stop:
                chances.saved()
        elif event in ("on_step_end", "on_epoch_end"):
            # A resume from an epoch's last step would leave out that epoch's evaluation.
            is_chance = (event == "on_epoch_end") == float(state.epoch or 0).is_integer()
            self._is_due = is_chance and not control.should_training_stop and chances.is_due()
            control.should_save = control.should_save or self._is_due
        return control


def install() -> None:
    loop, lacking = _Loop(), list[str]()
    wrappers: dict[str, Original] = {
        "transformers.trainer:Trainer.create_accelerator_and_postprocess": _make_accelerator,
        "transformers.trainer:Trainer.train": loop.train,
        "transformers.trainer_callback:CallbackHandler.call_event": loop.event}

    def made_arguments(original: Original, args: Any) -> None:
        """Fits the accumulation now, because subclasses, such as TRL's, derive settings from it."""
        original(args)
        # A program may import the Trainer only now. That shows whether Viaduct knows it.
        if batches.known().ranks not in (0, batches.world_size()):
            with contextlib.suppress(ImportError):
                importlib.import_module("transformers.trainer")
        if not lacking:
            _fit(args)

    def leave_alone(name: str) -> None:
        lacking.append(name)
        chances.tell_unknown_version("transformers", name)

    patches.wrap("transformers.training_args:TrainingArguments.__post_init__", made_arguments,
                 optional=True)
    patches.wrap_all("transformers.trainer", wrappers, leave_alone)
