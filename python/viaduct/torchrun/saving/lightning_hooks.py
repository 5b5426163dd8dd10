"""Calls on_train_epoch_start after a save on request. Inside an epoch, Lightning leaves it out.

A program that saves only between epochs may rely on what that hook sets.
"""
from __future__ import annotations

import contextlib
import itertools
from typing import Any

from .. import channel

HOOK = "on_train_epoch_start"


def _needs_call(callback: Any) -> bool:
    """Returns whether a callback needs HOOK again, because it does not resume by itself.

    Lightning's own callbacks resume by themselves, except one. So do those with a state.
    """
    if HOOK in vars(callback):      # a LambdaCallback
        return True
    owner = next(kind for kind in type(callback).__mro__ if HOOK in vars(kind))
    return owner.__name__ == "GradientAccumulationScheduler" or not (
        owner.__module__.startswith(("lightning.", "pytorch_lightning.")) or callback.state_dict())


def _saved_state(trainer: Any) -> list[str]:
    """Returns checksums of the state, because a write through `.data` leaves no other trace."""
    module = trainer.lightning_module
    found = [repr(value) for each in trainer.optimizers for group in each.param_groups
             for key, value in group.items() if key != "params"]
    for each in itertools.chain(module.parameters(), module.buffers()):
        with contextlib.suppress(RuntimeError):     # not every kind of tensor has a sum
            found.append(repr(getattr(each, "_local_tensor", each).detach().sum().item()))
    return found


def begin_epoch_again(trainer: Any) -> None:
    if not getattr(trainer.fit_loop, "restarted_mid_epoch", False):     # Lightning has called it
        return
    module, before = trainer.lightning_module, _saved_state(trainer)
    outer, module._current_fx_name = module._current_fx_name, HOOK      # for self.log()
    for callback in filter(_needs_call, trainer.callbacks):
        callback.on_train_epoch_start(trainer, module)
    module.on_train_epoch_start()
    module._current_fx_name = outer
    if _saved_state(trainer) != before:
        channel.notice("epoch_begins_again", (
            f"the program resumes inside an epoch, and its {HOOK} has changed a tensor of the "
            "model or a learning rate once more. Let that hook compute them from current_epoch"))
