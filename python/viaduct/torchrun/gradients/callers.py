"""Who has made the call that is under way."""
from __future__ import annotations

import inspect
import os
from collections.abc import Iterator
from types import FrameType

import torch

from ... import patches

_LIBRARIES = (*(os.path.dirname(str(each.__file__)) + os.sep for each in (torch, patches)),
              f"-packages{os.sep}accelerate{os.sep}")


def frames() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame:
        yield frame
        frame = frame.f_back


def is_library(frame: FrameType) -> bool:
    return any(each in frame.f_code.co_filename for each in _LIBRARIES)


def nearest() -> FrameType:
    """Returns the nearest frame outside those libraries, or else the outermost."""
    for frame in frames():
        if not is_library(frame):
            break
    return frame


def file_of(frame: FrameType) -> str:
    """Returns a name for its file that does not depend on the machine."""
    path = frame.f_code.co_filename
    _, installed, name = path.rpartition("-packages" + os.sep)
    return name if installed else os.path.basename(path)


def line() -> str:
    """Returns FILE:LINE of the nearest frame outside those libraries, or else of the outermost."""
    frame = nearest()
    return f"{file_of(frame)}:{frame.f_lineno}"


def stack() -> int:
    """Returns a hash of the stack, which is equal for calls that came the same way."""
    return hash(tuple((frame.f_code.co_filename, frame.f_lineno) for frame in frames()))


def quick_stack() -> int:
    """Returns a key for caches. It looks up no lines, so one way may have several keys."""
    frame, places = inspect.currentframe(), []
    while frame:
        code = frame.f_code
        places.append((code.co_filename, code.co_firstlineno, frame.f_lasti))
        frame = frame.f_back
    return hash(tuple(places))
