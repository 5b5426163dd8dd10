"""Checks from inside whether a container gives the program what it needs. No torch.

Only a Python that begins the training is refused. A program may also use containers for helpers.
"""
from __future__ import annotations

import contextlib
import ctypes
import functools
import importlib
import os
import platform
import re
import socket
import sys
import time

from ... import library, patches
from ...common.messages import place
from ...common.messages.mail import WorldLost
from ...imports import after_import
from .. import channel
from . import needs
from .needs import Lack, Need

ARRIVES, LACKS, LEND = "arrives", "lacks", "lend"       # requests that watch.py serves
UNREACHABLE_WAIT_S = 5.0    # until then, the parent has usually named the options
_ABSENT = re.compile(r"^([\w.+-]+\.so[\w.]*): (?!.*version)")
_NEWER = re.compile(r"GLIBC_([\d.]+)")

_unchecked: list[list[Lack]] = []       # has one item in a container, until check()


def refuse_unreachable(folder: str, why: OSError) -> None:
    """Ends a Python that cannot tell its parent anything, if it asks for a process group."""
    def refuse(*_arguments: object, **_keywords: object) -> None:
        time.sleep(UNREACHABLE_WAIT_S)
        sys.exit(f"viaduct: the program cannot reach its parent through {folder} "
                 f"({why.strerror}). In a container, mount {os.path.dirname(folder)} at that path")
    patches.wrap("torch.distributed.rendezvous:_rendezvous_helper", refuse)


def _load(path: str, borrowed: set[str]) -> None:
    """Loads a library, and before it the parent's copy of each dependency that the image lacks."""
    while True:
        try:
            ctypes.CDLL(path)
            return
        except OSError as why:
            absent = _ABSENT.match(str(why))
            if not absent or absent[1] in borrowed or not (
                    copy := channel.ask(LEND, name=absent[1])):
                raise
        borrowed.add(absent[1])
        _load(copy, borrowed)


@functools.cache
def _why_no_library() -> str:
    for name in "ssl", "sqlite3", "zlib":   # Python's own versions of their libraries come first
        with contextlib.suppress(ImportError):
            importlib.import_module(name)
    try:
        _load(library.places()[0], set())
    except (OSError, channel.Refused, WorldLost) as why:
        cause = str(why)
        if newer := _NEWER.search(cause):
            cause = (f"the image has glibc {platform.libc_ver()[1]}, and this build needs at "
                     f"least {newer[1]}")
        return (f"the program's container cannot load libviaduct: {cause}. Run `make portable`, "
                "and install its wheel on this machine. That one needs only glibc 2.28")
    return ""


def check() -> None:
    """Ends the run if the container lacks something. Called at a process group, and at a step."""
    if not _unchecked:
        return
    lacks, own = _unchecked.pop(), place.from_environment()
    site = f"site {own.sites[own.site].name}"
    if lacks:
        channel.fail(f"{site}: {needs.refusal(lacks)}")
    if text := _why_no_library():
        if len(own.sites) > 1:
            channel.fail(f"{site}: {text}")
        print(f"viaduct: {text}. Without it, a signal to all processes can cost a save",
              file=sys.stderr)


def _is_cut_off() -> bool:
    own = place.from_environment()
    return own.sites[own.site].ranks > 1 and len(socket.if_nameindex()) == 1


def install() -> None:
    """Tells the parent of this Python. The answer is empty outside a container.

    Raises OSError in a helper that cannot write into the parent's folder, and so can be no rank.
    """
    cwd = os.path.realpath("/proc/self/cwd")
    with contextlib.suppress(channel.Refused, WorldLost):
        if not (told := channel.ask(ARRIVES, cwd=cwd, identity=needs.identity_of("."))):
            return
        if told["trains"]:
            channel.map_counts(os.environ[channel.VARIABLE])
        after_import("torch", lambda _: _why_no_library())      # borrows, also for a later training
        if told["trains"]:
            return
        lacks = [need.lack() for need in (Need(*row) for row in told["needs"]) if not need.is_met()]
        lacks += [Lack(*row) for row in told["lacks"]]
        lacks += [needs.NO_VARIABLES] * any(name not in os.environ for name in told["variables"])
        lacks += [needs.NO_NETWORK] * (told["has_own_network"] and _is_cut_off())
        channel.ask(LACKS, rows=lacks)
        _unchecked.append(lacks)
        channel.AFTER_STEP.append(check)    # a lone rank needs no process group
