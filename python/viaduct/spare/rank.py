"""Turns a fork of the spare process into `python3 SCRIPT ARGUMENTS`."""
from __future__ import annotations

import atexit
import builtins
import contextlib
import ctypes
import gc
import importlib
import os
import signal
import sys
import types
from importlib.machinery import SourceFileLoader
from typing import NamedTuple, NoReturn

from ..common.process_status import own_status
from ..errors import EXIT_AGAIN
from . import guard, own_code
from .orders import ROOM
from .preload import UNSEEDED, Preloaded, check_rank
from .script import COMPILER, Unfit, imports_of


class Order(NamedTuple):
    """Which rank a fork becomes."""

    output_path: str
    cores: set[int]  # empty: those of the agent
    variables: dict[str, str]


def parse_order(data: bytes) -> Order | None:
    """None if the order is incomplete, because the agent ended."""
    fields = [os.fsdecode(field) for field in data.split(b"\0")]
    if len(fields) < 5 or fields[-2:] != ["", ""]:
        return None
    pairs = (field.partition("=") for field in fields[2:-2])
    return Order(fields[0], set(map(int, fields[1].split())), {n: v for n, _, v in pairs})


def _overwrite(address: int, size: int, texts: list[str]) -> None:
    if size > 0:  # some sandboxes do not tell the addresses
        data = b"\0".join(map(os.fsencode, texts))[:size - 1]
        ctypes.memmove(address, data.ljust(size, b"\0"), size)


def show_command(words: list[str]) -> None:
    """For ps and pkill."""
    area = own_status().arguments
    _overwrite(area.start, len(area), words)


def set_variables(variables: dict[str, str]) -> None:
    """Also in /proc/PID/environ, where people look for the rank of a process."""
    os.environ.pop(ROOM, None)
    os.environ.update(variables)
    area = own_status().environment
    address, size = area.start, len(area)
    # The other entries stay in place, because libraries may hold pointers to them.
    for entry in ctypes.string_at(address, size).split(b"\0") if size > 0 else ():
        name = os.fsdecode(entry.partition(b"=")[0])
        if name == ROOM or name in variables:
            shown = [f"{n}={v}" for n, v in variables.items() if name == ROOM]
            _overwrite(address, len(entry) + 1, shown)
        address += len(entry) + 1


def reseed() -> None:
    """A fresh interpreter takes its seeds from the system. `random` does so at each fork."""
    for generator in list(UNSEEDED):
        generator.seed()
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.seed()
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()


def run_as_main(script: str) -> None:
    module = types.ModuleType("__main__")
    vars(module).update(__file__=script, __cached__=None, __builtins__=builtins,
                        __loader__=SourceFileLoader("__main__", script), __annotations__={})
    for name in sys.modules.keys() & {"__main__", "__mp_main__"}:  # multiprocessing's alias
        sys.modules[name] = module
    try:
        with open(script, "rb") as file:
            code = compile(file.read(), script, "exec", dont_inherit=True)
        exec(code, vars(module))
    except SystemExit:
        raise
    except BaseException as error:
        # Reported without our frames. The interpreter then only chooses the exit code.
        trace = error.__traceback__.tb_next if error.__traceback__ else None
        try:
            sys.excepthook(type(error), error.with_traceback(trace), trace)
        finally:
            sys.excepthook = lambda *_: None
        raise


class Rank:
    """This process, from its order to the end of its script."""

    def __init__(self, preloaded: Preloaded, command: list[str], order: Order) -> None:
        self._preloaded, self._command, self._order = preloaded, command, order
        self._folder = os.getcwd()
        self._cores = order.cores or preloaded.cores

    def _take_place(self) -> None:
        output = os.open(self._order.output_path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        for fd in (1, 2):
            os.dup2(output, fd)
        os.close(output)
        with contextlib.suppress(OSError):  # as in launch_local: it then runs where the agent does
            os.sched_setaffinity(0, self._cores)
        os.chdir(self._folder)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())

    def _start_fresh(self, why: str) -> NoReturn:
        """The process keeps its id, so the agent notices nothing."""
        sys.stdout.flush()
        self._take_place()
        os.write(2, os.fsencode(f"viaduct: this rank starts in a fresh interpreter: {why}\n"))
        environment = {**self._preloaded.environment, **self._order.variables}
        environment.pop(ROOM, None)
        os.execve(sys.executable, [sys.executable, *self._command], environment)

    def _on_change(self, name: str) -> NoReturn:
        why = f"the script changes {name}, which the spare process has read. Set it in worker.env"
        self._veto(why)
        distributed = sys.modules["torch"].distributed
        if not (distributed.is_available() and distributed.is_initialized()):
            self._start_fresh(why)
        # Other ranks are connected to this one, so all must start again.
        os.write(2, os.fsencode(f"viaduct: starts again: {why}\n"))
        os._exit(EXIT_AGAIN)

    def _veto(self, why: str) -> None:
        text = os.fsencode(why)[:len(self._preloaded.veto)]
        self._preloaded.veto[:len(text)] = text

    def run(self) -> None:
        """Returns when the script has ended."""
        done, script = self._preloaded, os.path.join(self._folder, self._command[0])
        try:
            veto = done.veto[:].rstrip(b"\0")
            if veto:
                raise Unfit(os.fsdecode(veto))
            if imports_of(script) != done.imports:
                raise Unfit("the imports of the script have changed")
            check_rank(done, self._order.variables, self._cores)
        except Unfit as why:
            self._start_fresh(str(why))
        for name in done.written_early:
            del os.environ[name]
        os.environ.update({n: done.environment[n] for n in done.written_early
                           if n in done.environment})
        set_variables(self._order.variables)
        show_command([sys.executable, *self._command])
        sys.argv[:] = self._command
        if sys.version_info >= (3, 10):
            sys.orig_argv[1:] = self._command
        reseed()
        self._take_place()
        os.write(2, done.output)
        own_code.forget_package()
        atexit.register(gc.unfreeze)  # so that the last collection closes the script's files
        if os.environ.get("VIADUCT_LOOP") and "_viaduct" in sys.modules:    # as sitecustomize does
            importlib.import_module("_viaduct.auto_adapt").install()
        guard.watch(done.read_early, done.written_early, self._on_change)
        if done.compiler_is_early:
            guard.release_at_import(COMPILER)
        run_as_main(script)
