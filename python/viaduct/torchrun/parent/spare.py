"""The parent's end of the rank's spare process: asks it for a fork, or starts a better one.

entry/spare.py is the other end.

- Each rank has its own spare. Lightning and torchmetrics store the rank when they are imported.
  After its first restart, the rank shares the spare's memory.
- The spare ends with `viaduct run` or `viaduct join`, and not with the agent. `viaduct apply` ends
  the agent. An agent in a Slurm step has no such process above it, so its spares end with it.
- The spare waits for ten seconds of training. A short program, or one that fails at once, would
  only pay for the imports twice.
- A rank never waits for a spare that still imports. A fresh interpreter is hardly slower, and needs
  no further rule.
"""
from __future__ import annotations

import contextlib
import hashlib
import json
import os
import signal
import socket
import sys
import threading
from collections.abc import Mapping, Sequence
from typing import Any

from ...common import room
from ...common.process_status import status_of
from ...spare.orders import ENTRY, ROOM, Line, Order, inheritable, surroundings, to_stdin
from .. import processes

RESET_SIGNALS = (signal.SIGPIPE, signal.SIGXFSZ, signal.SIGINT)
TRAINED_S = 10.0        # a program that ends sooner gains nothing from a spare process
ANSWER_S = 5.0
NEEDED_BYTES = 1 << 30
ROOM_BYTES = 1 << 14    # for what the command or the variables of a later start have in addition


def _owner() -> int:
    """Returns the pid of the process with which the spare ends, or 0 if there is to be no spare.

    That is `viaduct run` or `viaduct join` if it has started the agent, because `apply` ends the
    agent. A wrapper around this process may give each start other mounts or limits.
    """
    agent = os.getppid()
    with contextlib.suppress(OSError):
        if os.path.basename(os.readlink(f"/proc/{agent}/exe")).startswith("viaduct") and (
                not processes.is_contained(agent)) and (status := status_of(agent)):
            with contextlib.suppress(OSError):
                if os.path.samefile(f"/proc/{agent}/exe", f"/proc/{status.parent}/exe"):
                    return status.parent
            return agent
    return 0


class Fork:
    """A program that the spare has started. Its keeper ends the group when the line closes."""

    def __init__(self, line: Line, pid: int, group: int) -> None:
        self._line, self.pid, self.group = line, pid, group
        self.unfit = ""

    def wait(self) -> int:
        """Returns the exit code, or the negative number of a signal."""
        try:
            code, self.unfit = self._line.receive()
        except (OSError, ValueError):       # only SIGKILL ends a keeper
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.group, signal.SIGKILL)
            return -signal.SIGKILL
        return int(code)


class Spare:
    def __init__(self, owner: int, argv: Sequence[str], env: Mapping[str, str],
                 has_edits: bool) -> None:
        self._owner, self._argv, self._env = processes.name_of(owner), argv, env
        self._has_edits = has_edits
        rank = [env["VIADUCT_RUN"], env["VIADUCT_SITE"], env["LOCAL_RANK"], self._owner]
        self._address = "\0viaduct-spare-" + hashlib.sha256(json.dumps(rank).encode()).hexdigest()
        self._fork: Fork | None = None

    @classmethod
    def of(cls, argv: Sequence[str], env: Mapping[str, str], has_edits: bool) -> Spare | None:
        """Returns None for a program that always starts in a fresh interpreter.

        has_edits: the program reads copies of edited files, for which it must patch open().
        """
        is_script = argv[0] == sys.executable and len(argv) > 1 and argv[1].endswith(".py")
        is_wanted = os.environ.get("VIADUCT_SPARE") != "off" and "VIADUCT_REHEARSAL_LEG" not in env
        owner = _owner() if is_script and is_wanted else 0
        return cls(owner, argv, env, has_edits) if owner else None

    @property
    def unfit(self) -> str:
        """Says why the fork has ended itself, after it had joined the other ranks."""
        return self._fork.unfit if self._fork else ""

    def _connect(self) -> Line:
        connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(ANSWER_S)
        connection.connect(self._address)
        return Line(connection)

    def fork(self, argv: Sequence[str], env: Mapping[str, str], output: int) -> Fork | None:
        """Returns None if no spare is ready, or if its fork would differ from a new interpreter."""
        if self._has_edits:
            return None
        places = {**{fd: fd for fd in inheritable()}, 1: output, 2: output}
        with contextlib.suppress(OSError, ValueError):
            line = self._connect()
            line.send(Order(list(argv), dict(env), list(places), surroundings()),
                      list(places.values()))
            is_fit, note = line.receive()
            if note:
                print(f"viaduct: {note}", file=sys.stderr, flush=True)
            if is_fit:
                line.send(True)
                line.socket.settimeout(None)
                pid, group = line.receive()
                processes.KEEPERS.add(group)
                self._fork = Fork(line, pid, group)
        return self._fork

    def learn(self, record: Any) -> None:
        """Takes the imports of a fresh interpreter, and replaces the spare after a while."""
        timer = threading.Timer(TRAINED_S, self._replace, [record])
        timer.daemon = True
        timer.start()

    def _replace(self, record: Any) -> None:
        lessons = {"ends": [], "last_failure": ""}
        with contextlib.suppress(OSError, ValueError):
            line = self._connect()
            line.send(None)
            lessons = line.receive()
        if room.spare_bytes(None, int(self._env["LOCAL_WORLD_SIZE"])) >= NEEDED_BYTES:
            with contextlib.suppress(OSError):
                self._start({"address": self._address, "owner": self._owner, "argv": self._argv,
                             "run": self._env["VIADUCT_RUN"], "record": record, "also": [],
                             "note": "", **lessons})

    def _start(self, plan: Mapping[str, object]) -> None:
        # Without Viaduct's variables, neither the hook nor the preloaded library does anything.
        env = {name: value for name, value in self._env.items() if not name.startswith("VIADUCT_")}
        own_bytes = sum(len(name) + len(self._env[name]) for name in self._env.keys() - env.keys())
        env[ROOM] = " " * (own_bytes + ROOM_BYTES)
        padding = " " * (sum(map(len, self._argv)) + ROOM_BYTES)
        with to_stdin(plan) as source:
            pid = os.posix_spawn(sys.executable, [sys.executable, "-c", ENTRY, padding], env,
                                 setsid=True, setsigdef=RESET_SIGNALS, setsigmask=(), file_actions=[
                                     (os.POSIX_SPAWN_DUP2, source.fileno(), 0)])
        os.waitpid(pid, 0)      # it leaves an orphan
