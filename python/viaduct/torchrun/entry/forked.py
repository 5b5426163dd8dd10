"""Turns a fork of a rank's spare process into `python3 SCRIPT ARGUMENTS` with Viaduct's hook."""
from __future__ import annotations

import atexit
import fcntl
import functools
import gc
import importlib
import json
import mmap
import os
import signal
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, NoReturn

from ...errors import EXIT_AGAIN
from ...spare import preload, rank
from ...spare.hidden import Hidden
from ...spare.orders import Order
from .. import channel
from . import start, watch
from .command import RECORDS

VETO_BYTES = 8192
AGAIN = "this rank starts again in a fresh interpreter"
UNPROVEN = "its last start has ended before a step"


class Failure(NamedTuple):
    """The import at which a fork has given up. All fields are empty if none has."""

    name: str = ""
    why: str = ""
    has_begun: bool = False     # so all ranks have had to start again


class Veto:
    """Memory that the spare and its forks share. A fork notes there why no other may follow."""

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, VETO_BYTES)

    def note(self, failure: Failure) -> None:
        text = json.dumps(failure._replace(why=failure.why[:300])).encode()
        self._memory[:] = text.ljust(VETO_BYTES, b"\0")

    def failure(self) -> Failure:
        return Failure(*json.loads(self._memory[:].rstrip(b"\0") or b"[]"))


class Program:
    def __init__(self, order: Order, descriptors: Sequence[int], hidden: Hidden, veto: Veto,
                 shown: Mapping[str, str]) -> None:
        """Takes the order. shown: the spare's variables at its start, which /proc still shows."""
        self._order, self._descriptors = order, descriptors
        self._hidden, self._veto, self._shown = hidden, veto, shown
        self._pid, self._folder = os.getpid(), os.getcwd()

    def _take_descriptors(self) -> None:
        above = max(*self._order.descriptors, *self._descriptors) + 1
        moved = [fcntl.fcntl(fd, fcntl.F_DUPFD, above) for fd in self._descriptors]
        for fd in self._descriptors:
            os.close(fd)
        for fd, number in zip(moved, self._order.descriptors):
            os.dup2(fd, number)
            os.close(fd)

    def _give_up(self, name: str, why: str) -> NoReturn:
        """Starts again in a fresh interpreter, because that import would give another result."""
        order = self._order
        has_begun = os.getpid() != self._pid or channel.is_stepping() or watch.is_grouped(
            order.environment[channel.VARIABLE])
        self._veto.note(Failure(name, why, has_begun))
        sys.stdout.flush()
        if has_begun:   # other ranks are connected to this one, so all must start again
            if os.getpid() != self._pid:    # a pool would wait for this worker for ever
                os.kill(self._pid, signal.SIGKILL)
            os._exit(EXIT_AGAIN)
        os.write(2, os.fsencode(f"viaduct: {AGAIN}: {why}\n"))
        os.chdir(self._folder)
        os.execve(sys.executable, order.argv, {**order.environment, RECORDS: str(os.getppid())})

    def _prove(self) -> None:
        if not self._veto.failure().name:
            self._veto.note(Failure())

    def run(self) -> None:
        """Makes this fork look like a fresh interpreter, and runs the script to its end."""
        argv, environment = self._order.argv, self._order.environment
        # Whatever ends this fork before a step may follow from the fork, so no second one tries.
        self._veto.note(Failure(why=UNPROVEN))
        channel.AFTER_STEP.append(functools.cache(self._prove))
        self._take_descriptors()
        preload.set_environment(environment)
        rank.set_variables(dict(environment.items() - self._shown.items()))
        rank.show_command(argv)
        Path("/proc/self/comm").write_text(os.path.basename(argv[0]))
        sys.argv[:] = argv[1:]
        vars(sys)["orig_argv"] = list(argv)
        rank.reseed()
        tempfile.tempdir = None     # an import has cached it, perhaps from the script's TMPDIR
        self._hidden.serve(self._give_up)
        atexit.register(gc.unfreeze)    # so that the last collection closes the script's files
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        del sys.modules["_viaduct"]     # the hook has taken the spare for a rank of an own loop
        importlib.reload(sys.modules["viaduct"])    # its first lines depend on the mode
        start.hook(is_fork=True)
        if not getattr(sys.flags, "safe_path", False):
            sys.path.insert(0, os.path.dirname(os.path.realpath(argv[1])))
        rank.run_as_main(os.path.join(self._folder, argv[1]))
