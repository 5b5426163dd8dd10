"""What hook/sitecustomize.py does in each Python process of the program. No torch."""
from __future__ import annotations

import atexit
import contextlib
import functools
import os
from types import ModuleType
from typing import TYPE_CHECKING

from ...common.messages import place
from ...common.messages.mail import WorldLost
from ...imports import after_import, hasten_import
from ...spare.record import Recorder
from .. import channel
from ..folder.program import removals
from ..saving import exits, handlers, lightning, trainer
from ..sight import loggers, stacks
from ..version import imported, reading
from . import container, frameworks, launchers, one_node, watch
from .command import IMPORTS, RECORDS

if TYPE_CHECKING:
    from torch.utils.hooks import RemovableHandle

# Their imports are most of a restart.
LARGE_MODULES = ("torch", "torch._dynamo", "transformers", "transformers.modeling_utils",
                 "transformers.trainer", "accelerate", "lightning", "pytorch_lightning")

_until_grouped: list[RemovableHandle] = []


def _notice_lone_steps(size: int) -> None:
    from torch.optim.optimizer import register_optimizer_step_post_hook
    text = watch.no_group_text(size)
    _until_grouped.append(
        register_optimizer_step_post_hook(lambda *_: channel.notice("separate_models", text)))


def _watch_lone_rank(torch: ModuleType) -> None:
    """Makes the process that steps the rank. A pool may kill its workers, so those are exempt."""
    from multiprocessing import parent_process

    from torch.optim.optimizer import register_optimizer_step_post_hook
    tell_imported = functools.cache(imported.tell)

    def after_step(*_: object) -> None:
        if not parent_process():
            exits.begin()
            tell_imported(has_stepped=True)

    register_optimizer_step_post_hook(torch._disable_dynamo(after_step))


def _install(torch: ModuleType) -> None:
    from .. import rank
    if os.environ.get("VIADUCT_HOST_INDEX"):
        from ...hosts import choose_interface
        choose_interface()
    rank.install()
    if place.from_environment().rank == 0 and channel.VARIABLE in os.environ:
        from ..folder.discovery import sighting
        from ..saving import rate_hooks
        sighting.install()
        rate_hooks.install(torch)
    size = place.from_environment().size
    if size == 1:
        from ..folder.attach import attach as attach_folder
        attach_folder(place.from_environment())
        _watch_lone_rank(torch)
    elif not watch.is_grouped(os.environ.get(channel.VARIABLE, "")):
        _notice_lone_steps(size)
        if folder := os.environ.get(channel.VARIABLE):
            stacks.offer(folder)


def _lock(name: str, how: int) -> bool:
    """Takes or tests a lock, and returns whether it was free. No fork inherits it."""
    if not (folder := os.environ.get(channel.VARIABLE)):
        return True
    lock = os.open(os.path.join(folder, name), os.O_WRONLY | os.O_CREAT, 0o600)
    try:
        os.lockf(lock, how, 0)      # the file stays open: any close would release the lock
    except (BlockingIOError, PermissionError):
        os.close(lock)
        return False
    return True


def is_child() -> bool:
    """Returns whether another process is the rank."""
    return not _lock("claim", os.F_TEST)


def claim() -> bool:
    """Makes this process the rank until it ends, or else the rank's one child. True: the rank."""
    container.check()
    if _lock("claim", os.F_TLOCK):
        return True
    if not _lock("claim-child", os.F_TLOCK):        # two could be mixed up between the ranks
        channel.fail("a third process of this rank asks for a process group, while two that have "
                     "one still run. Let one child end before the next begins. If the first only "
                     "launches the training script, name that script in worker.program")
    return False


def attach() -> None:
    """Checks the container, and notes that this process has become the rank."""
    container.check()
    while _until_grouped:
        _until_grouped.pop().remove()
    if folder := os.environ.get(channel.VARIABLE):
        watch.mark_grouped(folder)
        exits.begin()


def refuse_join() -> None:
    channel.fail("the program calls viaduct.join, but `parallel: torchrun` is for programs that "
                 "do not. Set `parallel: script` in the spec")


def _record_imports() -> None:
    """Tells the parent at the first step what this process has imported, for its spare process."""
    recorder, pid = Recorder(), os.getpid()

    @functools.cache
    def tell() -> None:
        if pid == os.getpid():
            with contextlib.suppress(channel.Refused, WorldLost):
                channel.ask(IMPORTS, record=recorder.end())

    channel.AFTER_STEP.append(tell)


def hook(is_fork: bool = False) -> None:
    """Installs all patches. is_fork: this is a fork of a spare, which needs no further record."""
    if place.VARIABLE not in os.environ:
        return
    if reading.VARIABLE in os.environ:      # first, because it may start Python again
        reading.install()
    if folder := os.environ.get(channel.VARIABLE):
        try:
            watch.mark_hooked(folder)
            container.install()
        except OSError as why:
            container.refuse_unreachable(folder, why)
            return
    for name in LARGE_MODULES:
        hasten_import(name)
    launchers.install()
    frameworks.install()
    one_node.install()
    after_import("torch", _install)
    if folder:
        exits.install(folder)
        removals.install()
        handlers.install()
        trainer.install()
        lightning.install()
        loggers.install()
        if not is_fork and os.environ.get(RECORDS) == str(os.getppid()):
            _record_imports()
        if os.environ.get("LOCAL_RANK") == "0":     # a shell script may prepare its data first
            atexit.register(imported.tell, has_stepped=False)
