"""Notes what a rank writes between its signal and its exit, and whether it leaves a file torn."""
from __future__ import annotations

import contextlib
import functools
import os
import sys
from pathlib import Path
from typing import Any, Callable

from ... import patches
from .. import channel
from ..folder import attach as folder
from ..folder import names
from ..folder.live import writers
from . import exits, words
from .words import EXIT, ORDERLY, TORN

Original = Callable[..., Any]

_list: list[int] = []       # the descriptor of words.WRITTEN


def _inside(path: object) -> str:
    """Returns that path relative to the folder, or nothing."""
    root = folder.root()
    if not root or not isinstance(path, (str, bytes, os.PathLike)):
        return ""
    given = Path(os.fsdecode(path))
    full = given.parent.resolve() / given.name
    if full.is_relative_to(root):
        return str(full.relative_to(root))
    for above in full.parents:      # a container may have mounted the folder at a second path
        with contextlib.suppress(OSError):
            if above.samefile(root):
                return str(full.relative_to(above))
    return ""


def _is_writing() -> bool:
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            full = os.readlink(descriptor := f"/proc/self/fd/{name}")
            if full.startswith("/") and writers.is_writer(descriptor, full) and (
                    path := _inside(full)) and not folder.is_log(path):
                return True
    return False


def _note(path: object) -> None:
    if (inside := _inside(path)) and not names.is_log(inside):
        os.write(_list[0], os.fsencode(inside) + b"\0")


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "open" and arguments[2] & os.O_ACCMODE != os.O_RDONLY:
        _note(arguments[0])
    elif event in ("os.rename", "os.link"):
        _note(arguments[1])
    elif event == "os.kill" and arguments[0] == os.getpid():    # it passes the signal on
        _at_exit()


def _at_exit() -> None:
    own = words.own()
    if channel.is_stepping() and own[EXIT] != TORN:
        folder.write_extras()
        is_whole = not (_is_writing() or writers.saving_thread())
        words.note_exit(ORDERLY if is_whole else TORN)


def begin() -> None:
    """At each call of the handler. Unless that returns, an open file remains half written."""
    _install()
    os.ftruncate(_list[0], 0)
    words.note_exit(TORN if _is_writing() else words.UNKNOWN)


@functools.cache
def _install() -> None:
    def writes(at: int) -> Original:
        def call(original: Original, *arguments: Any, **keywords: Any) -> Any:
            for path in arguments[at:at + 1]:
                _note(path)
            return original(*arguments, **keywords)
        return call

    _list.append(os.open(Path(os.environ[channel.VARIABLE], words.WRITTEN),
                         os.O_WRONLY | os.O_APPEND))
    sys.addaudithook(_audit)
    exits.before_exit.append(_at_exit)
    # These two open their files in native code.
    patches.wrap("torch.serialization:_open_zipfile_writer", writes(0), optional=True)
    patches.wrap("safetensors.torch:serialize_file", writes(1), optional=True)
