"""What hook/sitecustomize.py does in each Python process of the program. No torch."""
from __future__ import annotations

import fcntl
import os
from types import ModuleType
from typing import TYPE_CHECKING

from ...common.messages import place
from ...imports import after_import
from .. import channel
from . import frameworks, launchers, one_node, watch

if TYPE_CHECKING:
    from torch.utils.hooks import RemovableHandle

_until_grouped: list[RemovableHandle] = []


def _notice_lone_steps(size: int) -> None:
    from torch.optim.optimizer import register_optimizer_step_post_hook
    text = watch.no_group_text(size)
    _until_grouped.append(
        register_optimizer_step_post_hook(lambda *_: channel.notice(watch.NO_GROUP, text)))


def _install(_torch: ModuleType) -> None:
    from .. import rank
    if os.environ.get("VIADUCT_HOST_INDEX"):
        from ...hosts import choose_interface
        choose_interface()
    rank.install()
    size = place.from_environment().size
    if size == 1:
        from ..folder.attach import attach as attach_folder
        attach_folder(place.from_environment())
    elif not watch.is_grouped(os.environ.get(channel.VARIABLE, "")):
        _notice_lone_steps(size)


def claim() -> None:
    """One process at a time is the rank. The lock ends with it, and no fork inherits it."""
    if folder := os.environ.get(channel.VARIABLE):
        lock = os.open(os.path.join(folder, "claim"), os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError):
            channel.fail("a second process of this rank asks for a process group, while the first "
                         "still runs. If the first only launches the training script, name that "
                         "script in worker.program")


def attach() -> None:
    """This process has become the rank."""
    while _until_grouped:
        _until_grouped.pop().remove()
    if folder := os.environ.get(channel.VARIABLE):
        watch.mark_grouped(folder)


def refuse_join() -> None:
    channel.fail("the program calls viaduct.join, but `parallel: torchrun` is for programs that "
                 "do not. Set `parallel: script` in the spec")


def hook() -> None:
    if place.VARIABLE not in os.environ:
        return
    launchers.install()
    frameworks.install()
    one_node.install()
    after_import("torch", _install)
    if folder := os.environ.get(channel.VARIABLE):
        watch.mark_hooked(folder)
