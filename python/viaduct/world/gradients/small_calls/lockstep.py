"""Finds out whether a program relies on a framework's call to hold all sites in the same step.

A rank sees only its own handlers and callbacks, so these answers may decide only its vote.
"""
from __future__ import annotations

import json
import os
from typing import Any

from ... import signals
from . import known

# Lightning's handlers for SIGTERM only make fit() raise. That for a requeue saves.
_RAISING = "_SignalConnector._sigterm_notifier_fn", "_SignalConnector._sigterm_handler_fn"


def _acts_on_exception(listener: Any) -> bool:
    method = getattr(type(listener), "on_exception", None)
    if method is None:
        return False
    owner = getattr(method, "__qualname__", "").partition(".")[0]
    if owner == "ModelCheckpoint":
        return bool(getattr(listener, "save_on_exception", True))
    return owner not in ("Callback", "LightningDataModule", "RichProgressBar")


def _is_harmless(handler: Any, trainer: Any) -> bool:
    """Returns whether it is Lightning's own, and nothing suggests a save after its exception.

    A save in a `finally` cannot be seen, so any program with a checkpoint.folder may have one.
    """
    parts = getattr(handler, "signal_handlers", [handler])
    return (all(getattr(each, "__qualname__", "") in _RAISING for each in parts)
            and not json.loads(os.environ["VIADUCT_LOOP"])["torchrun"].get("folder")
            and not any(map(_acts_on_exception, [*trainer.callbacks, trainer.datamodule])))


def handled_signal(row: known.Known, trainer: Any) -> str:
    """Returns the name of a signal at which the program may save, which needs all ranks.

    If Viaduct can ask for a save, it has replaced the handler of SIGTERM, and chooses the step.
    """
    return next((number.name for number, handler in signals.handlers_of_program().items()
                 if not (row.kind == known.SIGTERM and _is_harmless(handler, trainer))), "")


def validates_by_time(trainer: Any) -> bool:
    """Each rank of Lightning then reads its own clock."""
    return getattr(trainer, "_val_check_time_interval", None) is not None
