"""Reads what a program logs, at places where its library has made plain numbers of it. No torch.

So no tensor is read here, and no GPU is waited for.
"""
from __future__ import annotations

import contextlib
import json
import math
import numbers
import os
import threading
from collections.abc import Iterator, Mapping
from typing import Any, Callable

from ... import patches
from .. import channel
from . import names, pipe

Original = Callable[..., Any]
TAGS_MAX = 4096
_OF_EVALUATION = {"val", "valid", "validation", "eval", "evaluation", "test", "dev"}


class _Framework(threading.local):
    """The names that a framework hands on to TensorBoard or wandb. They must not count again."""

    names: tuple[str, ...] = ()


_framework = _Framework()
_first_folders: dict[str, str] = {}     # of TensorBoard, by tag
_planned_steps = 0


def _numbers(values: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, float]]:
    for name, value in values.items():
        if isinstance(value, numbers.Real):
            yield f"{prefix}{name}", float(value)
        elif isinstance(value, dict) and "_type" not in value:      # that is a medium of wandb
            yield from _numbers(value, f"{prefix}{name}.")


def _log(values: Mapping[str, Any]) -> None:
    if news := {name: value for name, value in _numbers(values) if not any(
            each.endswith(name.rpartition("/")[2]) for each in _framework.names)}:
        pipe.write(news)


def _is_rank_0() -> bool:
    return os.environ.get("RANK") == "0"


def _plan(done_steps: int, all_steps: float) -> None:
    """Reports the planned steps. It uses those left, as a framework also counts skipped ones."""
    global _planned_steps
    if 0 < all_steps < math.inf:
        planned_steps = channel.steps() + int(all_steps) - done_steps
        if planned_steps != _planned_steps and _is_rank_0():
            pipe.write({names.PLANNED_STEPS: planned_steps})
        _planned_steps = planned_steps


def last_step() -> int:
    """Returns the step of the run at which a framework plans to end, or 0 if none trains."""
    return _planned_steps if _planned_steps > channel.steps() else 0


# ---- Hugging Face ----
def _trainer_logs(_handler: Any, args: Any, state: Any, control: Any, logs: Any, **_: Any) -> None:
    # The summary's `train_loss` is a mean of the whole training, and too low after a resume.
    if _is_rank_0() and "train_runtime" not in logs:
        _log(logs)
    _framework.names = (*logs, "global_step")


def _trainer_steps(_handler: Any, args: Any, state: Any, *_: Any, **__: Any) -> None:
    _plan(state.global_step, state.max_steps)


# ---- Lightning ----
def _lightning_logs(connector: Any, metrics: Any, *_: Any, **__: Any) -> None:
    if _is_rank_0() and not connector.trainer.loggers:      # then only the bar has numbers
        _log({name: connector._progress_bar_metrics.get(name) for name in metrics})


def _lightning_converts(original: Original, *arguments: Any, **keywords: Any) -> Any:
    scalars = original(*arguments, **keywords)
    with contextlib.suppress(Exception):
        if _is_rank_0():
            _log(scalars)
        _framework.names = (*scalars, "global_step")
    return scalars


def _lightning_steps(connector: Any, *_: Any, **__: Any) -> None:
    trainer = connector.trainer
    # Without a loader the estimate would make one, and steps by hand follow no rule.
    if (trainer.training and trainer.train_dataloader is not None
            and trainer.lightning_module.automatic_optimization):
        _plan(trainer.global_step, trainer.estimated_stepping_batches)


# ---- trackers ----
def _name_of_tag(tag: str, folder: str) -> str:
    """Adds the writer's folder where only that tells curves apart, as with add_scalars()."""
    if len(_first_folders) < TAGS_MAX:
        _first_folders.setdefault(tag, folder)
    last = os.path.basename(folder.rstrip("/"))
    is_evaluation = _OF_EVALUATION.intersection(names.words_of(last)[-1:]) and (
        "train" not in tag.lower())
    return f"{last}/{tag}" if is_evaluation or _first_folders.get(tag) != folder else tag


def _tensorboard_logs(writer: Any, summary: Any, *_: Any, **__: Any) -> None:
    for each in summary.value:
        is_simple = each.HasField("simple_value")
        if (is_simple or each.metadata.plugin_data.plugin_name == "scalars") and (
                each.tag != "hp_metric"):       # a placeholder of Lightning
            value, = [each.simple_value] if is_simple else (
                each.tensor.float_val or each.tensor.double_val)
            _log({_name_of_tag(each.tag, str(writer.get_logdir())): value})


def _wandb_logs(_interface: Any, history: Any, *_: Any, **__: Any) -> None:
    _log({each.key: json.loads(each.value_json) for each in history.item
          if 0 < len(each.value_json) < pipe.READ_BYTES and not each.key.startswith("_")})


def _watch(name: str, look: Callable[..., None]) -> None:
    def call(original: Original, /, *arguments: Any, **keywords: Any) -> Any:
        outer_names = _framework.names
        with contextlib.suppress(Exception):    # as with another version of that library
            look(*arguments, **keywords)
        try:
            return original(*arguments, **keywords)
        finally:
            _framework.names = outer_names
    patches.wrap(name, call, optional=True)


def install() -> None:
    _watch("transformers.trainer_callback:CallbackHandler.on_log", _trainer_logs)
    _watch("transformers.trainer_callback:CallbackHandler.on_step_begin", _trainer_steps)
    for module in patches.LIGHTNING_LOGGERS:
        _watch(f"{module}:_LoggerConnector.log_metrics", _lightning_logs)
        _watch(f"{module}:_LoggerConnector.on_batch_start", _lightning_steps)
        patches.wrap(f"{module}:convert_tensors_to_scalars", _lightning_converts, optional=True)
    for name in patches.TENSORBOARD_WRITERS:
        _watch(name, _tensorboard_logs)
    _watch(patches.WANDB_HISTORY, _wandb_logs)
