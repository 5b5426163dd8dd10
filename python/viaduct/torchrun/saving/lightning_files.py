"""Chooses the file of a save on request, so that a resumed Lightning program finds it."""
from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any, Callable

from . import chances


def _matches(path: str, pattern: str) -> bool:
    from ..folder.saves import resume
    names, wanted = path.split("/"), pattern.split("/")
    return len(names) == len(wanted) and all(map(resume.matches, names, wanted))


def _matching(path: str, pattern: str) -> str:
    """Returns that path, or a similar one that the pattern of resume_args matches."""
    if _matches(path, pattern):
        return path
    folder, name = os.path.split(pattern)
    if _matches(os.path.dirname(path), folder):
        folder = os.path.dirname(path)
    return os.path.join(folder, name).replace("*", "last")


def _real(path: str) -> str:
    """Resolves the folder only: last.ckpt may be a link to the best model."""
    return os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))


def _pattern(resume_args: Sequence[str]) -> str:
    paths = [path for argument in resume_args for path in (argument.partition("=")[2], argument)
             if path.endswith(("*", ".ckpt")) and chances.is_in_folder(path)]
    return _real(paths[0]) if paths else ""


def _save_as(trainer: Any, path: str, owner: Any = None) -> None:
    if trainer.is_global_zero and os.path.islink(path):
        os.unlink(path)
    trainer.strategy.barrier()
    if owner:       # else it would count on, with last-v1.ckpt
        owner.last_model_path = path
    trainer.save_checkpoint(path, weights_only=False)


def saver(trainer: Any) -> Callable[[], None] | None:
    """Returns a function that saves. It never replaces a model that was kept for its score."""
    callbacks = [each for each in trainer.checkpoint_callbacks
                 if hasattr(each, "save_last") and each.dirpath
                 and chances.is_in_folder(each.dirpath)]
    whole = [each for each in callbacks if not each.save_weights_only]
    last = next((each for each in whole if each.save_last), None)
    folder = callbacks[0].dirpath if callbacks else trainer.default_root_dir
    path = os.path.join(folder, "last.ckpt")
    if last:
        path = last.last_model_path or last.format_checkpoint_name({}, last.CHECKPOINT_NAME_LAST)
    pattern = _pattern(chances.spec().get("resume_args") or ())
    if last and (not pattern or _matches(_real(path), pattern)):
        return lambda: _save_as(trainer, path, last)
    if "*" in pattern or (pattern and not any(each.monitor for each in callbacks)):
        return lambda: _save_as(trainer, _matching(_real(path), pattern))
    newest = next((each for each in whole if not each.monitor and each.save_top_k), None)
    if newest and not pattern:      # the program looks for the names of its own callback
        return lambda: newest._save_none_monitor_checkpoint(trainer,
                                                            newest._monitor_candidates(trainer))
    return None
