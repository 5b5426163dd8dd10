"""Notes what a rank writes between its signal and its exit, and whether it leaves a file torn."""
from __future__ import annotations

import contextlib
import functools
import os
import sys
from pathlib import Path
from typing import Any

from .. import channel
from ..folder import attach as folder
from ..folder.files import names
from ..folder.live import writers
from ..folder.program import writes
from . import exits, words
from .words import EXIT, ORDERLY, TORN

_list: list[int] = []       # the descriptor of words.WRITTEN


def _is_writing() -> bool:
    root = folder.root()
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            full = os.readlink(descriptor := f"/proc/self/fd/{name}")
            if root and full.startswith("/") and writers.is_writer(descriptor, full) and (
                    path := writes.inside(root, full)) and not (
                    folder.is_log(path) or names.is_local(path)):
                return True
    return False


def _note(path: str) -> None:
    if not names.is_log(path):
        os.write(_list[0], os.fsencode(path) + b"\0")


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "os.kill" and arguments[0] == os.getpid():      # it passes the signal on
        _at_exit()


def _at_exit() -> None:
    own = words.own()
    if channel.is_stepping() and own[EXIT] != TORN:
        is_writing = _is_writing()
        folder.after_last_step()
        is_whole = not (is_writing or folder.saves_in_background())
        words.note_exit(ORDERLY if is_whole else TORN)


def begin() -> None:
    """Begins the list of writes anew.

    At each call of the handler. Unless that returns, an open file remains half written.
    """
    _install()
    folder.note_signal()
    os.ftruncate(_list[0], 0)
    words.note_exit(TORN if _is_writing() else words.UNKNOWN)


def has_written() -> bool:
    """Returns whether the rank has written more than logs in the folder since begin()."""
    return os.fstat(_list[0]).st_size > 0


@functools.cache
def _install() -> None:
    _list.append(os.open(Path(os.environ[channel.VARIABLE], words.WRITTEN),
                         os.O_WRONLY | os.O_APPEND))
    sys.addaudithook(_audit)
    exits.before_exit.append(_at_exit)
    if root := folder.root():
        writes.listen(root, _note)
