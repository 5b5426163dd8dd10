"""Marks the files of a version that have changed while the program waited for a tool. No torch.

The preloaded library does not see a static tool, or one that works through `ssh` or `srun`. So
this is a guess. equal/inputs.py reports a wrong one that gives the sites different modules.
"""
from __future__ import annotations

import atexit
import contextlib
import json
import os
import weakref
from pathlib import Path
from typing import Any, Callable

from ... import patches
from .written import Marks, stamp

_IDLE = "pinned-idle"   # in the rank's folder, while a shell script runs no Python
_Moment = tuple[int, list[str]]     # the run's step, and the stamp of each file


def _step() -> int:
    from .. import channel
    with contextlib.suppress(OSError, ValueError):
        return channel.steps()
    return 0


def _now(marks: Marks) -> _Moment:
    return _step(), list(map(stamp, marks.paths))


def _mark_since(marks: Marks, then: _Moment) -> None:
    """Marks the files that have changed since `then`, if no step has come between.

    A child that has lived through a step is a service, and people have edited meanwhile.
    """
    if then[0] == _step():
        for path, before in zip(marks.paths, then[1]):
            if stamp(path) != before:
                marks.touch(path)


def leave_to_shell(marks: Marks, folder: str) -> None:
    """Stores the files' stamps, so that the next Python marks what changes from now on."""
    Path(folder, _IDLE).write_text(json.dumps(_now(marks)[1]), encoding="ascii")


def _follow_shell(marks: Marks, folder: str) -> None:
    def taken() -> Path:
        return Path(folder, f"{_IDLE}-{os.getpid()}")

    def give_back() -> None:
        with contextlib.suppress(OSError):
            taken().unlink()
            leave_to_shell(marks, folder)

    with contextlib.suppress(OSError, ValueError):
        then = json.loads(Path(folder, _IDLE).replace(taken()).read_bytes())
        _mark_since(marks, (_step(), then))
    atexit.register(give_back)


def watch(marks: Marks, folder: str) -> None:
    """Marks what child processes change. folder: the rank's."""
    def system(plain: Callable[..., int], *arguments: Any, **keywords: Any) -> int:
        then = _now(marks)
        code = plain(*arguments, **keywords)
        _mark_since(marks, then)
        return code

    def start(plain: Callable[..., None], child: Any, *arguments: Any, **keywords: Any) -> None:
        with contextlib.suppress(TypeError):    # a subclass may have no hash
            children[child] = _now(marks)
        plain(child, *arguments, **keywords)

    def ask(plain: Callable[..., Any], child: Any, *arguments: Any, **keywords: Any) -> Any:
        if (code := plain(child, *arguments, **keywords)) is not None:
            with contextlib.suppress(KeyError, TypeError):
                _mark_since(marks, children.pop(child))
        return code

    children: weakref.WeakKeyDictionary[Any, _Moment] = weakref.WeakKeyDictionary()
    _follow_shell(marks, folder)
    patches.wrap("os:system", system)
    patches.wrap("subprocess:Popen.__init__", start)
    patches.wrap("subprocess:Popen.wait", ask)
    patches.wrap("subprocess:Popen.poll", ask)
