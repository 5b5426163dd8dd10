"""The spare process of one rank: repeats the imports of an earlier start, and forks the program.

It outlives the parent that has started it, so a fork is no child of the parent that asks for it.
A keeper between the spare and the program stands in for that parent.

The keeper leads the process group, reports the exit code, and kills the group when the parent dies.
The spare refuses a fork if a loaded file, a folder of packages, a variable, the working folder or
the cores have changed.
"""
from __future__ import annotations

import contextlib
import gc
import json
import os
import select
import signal
import socket
import sys
import threading
import time
from pathlib import Path
from typing import Any, NoReturn

from ...spare import preload, replay
from ...spare.hidden import Hidden
from ...spare.orders import ENTRY, Line, Order, inheritable, surroundings, to_stdin
from ...spare.rank import show_command
from ...spare.record import Record
from ...spare.script import Unfit
from ...spare.server import BLOCKED
from .. import processes
from .forked import AGAIN, Program, Veto

NAME = "viaduct-spare"      # run/orphans.c lets a process of that name outlive an `apply`
LOOK_S = 0.2
ORDER_S = 5.0
UNFIT_MAX = 3


def _name_process(name: str) -> None:
    Path("/proc/self/comm").write_text(name)


class _Spare:
    def __init__(self, plan: dict[str, Any]) -> None:
        self._plan = plan
        self._command, self._environment = sys.argv[1:], dict(os.environ)
        self._surroundings = surroundings()
        self._veto = Veto()
        began_ns = time.time_ns()
        self._steps = self._import()
        self._hidden = Hidden(self._steps)
        self._changed_file = replay.stamps(began_ns)

    def _begin_again(self, **changes: object) -> NoReturn:
        """Replaces this process, because an import cannot be undone."""
        os.dup2((source := to_stdin({**self._plan, **changes, "is_orphan": True})).fileno(), 0)
        source.close()
        os.execve(sys.executable, [sys.executable, "-c", ENTRY, *self._command], self._environment)

    def _import(self) -> list[replay.Step]:
        plan = self._plan
        record, unfit = Record(*plan["record"]), plan.get("unfit", [])
        preload.check_interpreter()
        sys.argv[:] = plan["argv"][1:]
        # A library may look for an optional module, and find one of the user's.
        sys.path.insert(0, folder := os.path.dirname(os.path.realpath(sys.argv[0])))
        gc.disable()    # imports make little garbage
        imports = replay.Replay(record)
        try:
            imports.run(set(plan["also"]), plan["ends"], unfit)
        except preload.UnfitImport as why:
            name = record.modules[why.index][0]
            # Each try costs all imports, so the last one ends before the module.
            key = "unfit" if len(unfit) < UNFIT_MAX else "ends"
            self._begin_again(**{key: [*plan.get(key, []), name]},
                              note=f"the spare process has not made all imports, because {why}")
        if early := imports.early():
            self._begin_again(also=[*plan["also"], *early])
        gc.enable()
        sys.path.remove(folder)
        return imports.steps

    def _check(self, order: Order) -> None:
        """Raises Unfit if a fork would differ from the interpreter that the order describes."""
        if why := self._veto.failure().why:
            raise Unfit(why)
        if order.argv[0] != sys.executable or order.surroundings != self._surroundings:
            raise Unfit("it has another Python, working folder, container or set of cores")
        read = {name for step in self._steps for name in step.read}
        for name, _ in sorted(order.environment.items() ^ self._environment.items()):
            if name in read or not replay.OF_START.fullmatch(name):
                raise Unfit(f"{name} has changed")
        if path := self._changed_file():
            raise Unfit(f"{path} has changed")
        preload.check_not_hidden(sys.modules.keys() - self._hidden.names,
                                 os.path.dirname(os.path.realpath(order.argv[1])))

    def _keep(self, line: Line, order: Order) -> Program:
        """Forks the program from the keeper, and returns only in the program.

        The keeper leads the program's group, reports its end, and kills the group after the parent.
        """
        os.setpgid(0, 0)
        if not (pid := os.fork()):
            line.socket.close()
            return Program(order, line.descriptors, self._hidden, self._veto, self._environment)

        def report() -> None:
            code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
            failure = self._veto.failure()
            with contextlib.suppress(OSError):
                line.send([code, f"{AGAIN}: {failure.why}" if code and failure.has_begun else ""])

        try:
            _name_process("viaduct-keeper")
            while line.descriptors:
                os.close(line.descriptors.pop())
            line.send([pid, os.getpid()])
            threading.Thread(target=report, daemon=True).start()
            line.socket.settimeout(None)
            line.socket.recv(1)
        finally:
            os.killpg(0, signal.SIGKILL)
        raise AssertionError("the keeper is part of its group")

    def _lessons(self) -> dict[str, object]:
        """Returns what the next spare must know: before which imports it ends.

        One failure before the ranks have met may follow from an edit, and costs little.
        """
        name, why, has_begun = self._veto.failure()
        ends = bool(name) and (has_begun or why == self._plan["last_failure"])
        return {"ends": [*self._plan["ends"], *[name] * ends], "last_failure": why}

    def _answer(self, line: Line, listener: socket.socket) -> Program | None:
        line.socket.settimeout(ORDER_S)
        if (message := line.receive()) is None:     # the parent has a newer record
            listener.close()
            line.send(self._lessons())
            os._exit(0)
        order = Order(*message)
        try:
            self._check(order)
        except Unfit as why:
            line.send([False, f"this rank starts in a fresh interpreter: {why}"])
            return None
        line.send([True, self._plan["note"]])
        line.receive()      # the parent has not given up meanwhile
        if os.fork():
            return None
        listener.close()
        return self._keep(line, order)

    def serve(self) -> Program:
        """Serves orders until the spare's owner ends. Returns only in a program."""
        gc.freeze()     # a collection would write to these objects, and so copy their pages
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(self._plan["address"])    # only now, so that no start waits for the imports
        listener.listen()
        while processes.pid_of(self._plan["owner"]):
            with contextlib.suppress(ChildProcessError):
                os.waitpid(-1, os.WNOHANG)
            if select.select([listener], [], [], LOOK_S)[0]:
                with contextlib.suppress(OSError, ValueError), contextlib.ExitStack() as after:
                    line = Line(listener.accept()[0])
                    after.callback(line.close)
                    if program := self._answer(line, listener):
                        after.pop_all()
                        return program
        os._exit(0)


def main() -> None:
    """Runs the spare by the plan on its standard input. Returns only in a program, at its end."""
    signal.pthread_sigmask(signal.SIG_BLOCK, BLOCKED)
    with open(0, closefd=False, encoding="ascii") as source:
        plan = json.load(source)
    if not plan.get("is_orphan") and os.fork():
        os._exit(0)
    for fd in inheritable() - {0, 1, 2}:    # such as the lock that all processes of a start hold
        os.close(fd)
    _name_process(NAME)
    show_command([sys.executable, "viaduct.spare", plan["run"]])    # not the script, for `pkill`
    try:
        program = _Spare(plan).serve()
    except (Unfit, OSError):    # the rank keeps starting in fresh interpreters
        os._exit(0)
    program.run()
