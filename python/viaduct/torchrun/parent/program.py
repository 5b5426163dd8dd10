"""A rank's program and all that it starts: one process group, which does not outlive the parent."""
from __future__ import annotations

import contextlib
import errno
import os
import shutil
import signal
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Callable

from ...common.process_status import status_of
from .. import processes
from . import filters
from .spare import RESET_SIGNALS, Spare

TAIL_BYTES = 1 << 15
OUTPUT_WAIT_S = 0.5     # a process that the program has left behind may hold the pipe open
KILL_WAIT_S = 1.0
LOOK_S = 0.02
# Leads the group. Its input ends with the parent, however that dies.
KEEPER = "trap '' TERM INT HUP USR1 USR2; read line; rm -rf -- \"$1\"; kill -KILL 0"


class Program:
    def __init__(self, scratch: str, rank_name: Callable[[], int] = int) -> None:
        """Starts the keeper, which removes `scratch` when the parent ends.

        rank_name: of the process that trains, or 0.
        """
        self._rank_name = rank_name
        watched, self._lifeline = os.pipe()
        self._group = os.posix_spawn(       # busybox is a shell only under the name sh
            "/bin/sh", ["sh", "-c", KEEPER, "viaduct-keeper", scratch],
            {"PATH": os.defpath}, file_actions=[(os.POSIX_SPAWN_DUP2, watched, 0)], setpgroup=0)
        os.close(watched)
        self._starting = threading.Lock()
        self._exited = threading.Event()
        self._copier: threading.Thread | None = None
        self._pid, self._ends, self._is_terminated = 0, False, False
        self.awaits_rank = False    # the program has got SIGTERM
        self._was_held = False      # see _hold()
        self._tail = b""

    def run(self, argv: Sequence[str], env: Mapping[str, str], spare: Spare | None = None) -> int:
        """Runs the program, and returns its exit code, or the negative number of a signal.

        spare: forks the program, if it can.
        """
        path = argv[0] if os.sep in argv[0] else shutil.which(argv[0], path=env.get("PATH"))
        if not path:
            raise FileNotFoundError(errno.ENOENT, "No such command on the PATH", argv[0])
        with self._starting:
            if self._ends:
                return -signal.SIGTERM
            output, its_end = os.pipe()
            if fork := spare and spare.fork(argv, env, its_end):
                pid, self._group = fork.pid, fork.group
            else:
                pid = os.posix_spawn(
                    path, list(argv), env, setpgroup=self._group, setsigdef=RESET_SIGNALS,
                    file_actions=[(os.POSIX_SPAWN_DUP2, its_end, fd) for fd in (1, 2)])
            os.close(its_end)
            self._pid = pid
            self._copier = threading.Thread(target=self._copy, args=[output], daemon=True)
            self._copier.start()
        code = fork.wait() if fork else os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        if self._was_held:      # the code is that of a race; exits.py has noted the rank's own
            code = -signal.SIGTERM
        # A shell or a launcher dies of SIGTERM at once, while its rank still saves.
        self.awaits_rank |= code in (-signal.SIGTERM, 128 + signal.SIGTERM)
        while self.awaits_rank and self._rank_pid():
            time.sleep(LOOK_S)
        self._exited.set()
        self._copier.join(OUTPUT_WAIT_S)
        return -signal.SIGTERM if self._ends else code     # Lightning answers SIGTERM with code 0

    def _rank_pid(self) -> int:
        """Returns the number of the process that trains, or 0 if none runs."""
        return processes.pid_of(self._rank_name())

    def _groups(self) -> set[int]:
        """Returns the program's group, and the rank's if it has left that, as in a container."""
        rank = status_of(pid := self._rank_pid())
        is_own = rank and rank.group in (pid, *processes.starters_of(pid))
        return {self._group, rank.group} if rank and is_own else {self._group}

    def has_hidden_end(self, name: int) -> bool:
        """Returns whether that process has ended, and another one has got its exit code."""
        return bool(name) and processes.number_in(name) != self._pid and not processes.exists(name)

    def is_child(self, pid: int) -> bool:
        """Returns whether that process belongs to the program, and is not the one that trains."""
        with contextlib.suppress(ProcessLookupError):
            return pid != self._rank_pid() and os.getpgid(pid) in (*self._groups(), self._pid)
        return False

    def warn(self, number: int) -> bool:
        """Sends that signal to the process that trains, if it has a handler for it."""
        with contextlib.suppress(OSError):
            status = Path(f"/proc/{self._rank_pid()}/status").read_bytes()
            if int(status.rpartition(b"\nSigCgt:")[2].split()[0], 16) >> (number - 1) & 1:
                processes.send(self._rank_name(), number)
                return True
        return False

    def terminate(self) -> None:
        """Sends SIGTERM to all processes, except those that filter the rank's output."""
        self._is_terminated = self.awaits_rank = True
        rank_pid, members = self._rank_pid(), filters.members(self._groups(), self._group)
        pids = filters.others(members, rank_pid)
        starters = processes.starters_of(rank_pid) if processes.is_contained(rank_pid) else []
        if rank_pid not in pids or (pids == members and not starters):
            self._signal(signal.SIGTERM)
            return
        self._hold(list(map(processes.name_of, starters)))
        for pid in pids:
            if pid not in starters:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)

    def _hold(self, starters: Sequence[int]) -> None:
        """Ends the processes above a rank in a container only after the rank.

        With an earlier SIGTERM, some would pass it on, so that the rank gets several. Others would
        die, and take the container with them. A script would run its next command, so it is
        stopped until then, unless the rank may need it.
        """
        def release(rank: int) -> None:
            while processes.pid_of(rank):
                time.sleep(LOOK_S)
            for name in starters:
                processes.send(name, signal.SIGTERM)
            pids = filters.others(filters.members(self._groups(), self._group), 0)
            for name in set(map(processes.name_of, pids)) - earlier:    # such a next command
                processes.send(name, signal.SIGTERM)
            for name in reversed(stopped):
                processes.send(name, signal.SIGCONT)

        earlier = set(map(processes.name_of, filters.members(self._groups(), self._group)))
        stopped = [name for name in starters if not filters.may_serve(processes.number_in(name))]
        for name in stopped:
            processes.send(name, signal.SIGSTOP)
        if starters:
            self._was_held = True
            threading.Thread(target=release, args=[self._rank_name()], daemon=True).start()

    def _copy(self, output: int) -> None:
        while data := os.read(output, TAIL_BYTES):
            self._tail = (self._tail + data)[-TAIL_BYTES:]
            with contextlib.suppress(OSError):  # a full disk must not stop the program
                while data:
                    data = data[os.write(1, data):]

    def last_output(self) -> str:
        return self._tail.decode(errors="replace")

    def _signal(self, number: int) -> None:
        groups = self._groups()
        with contextlib.suppress(ProcessLookupError):
            # Such as `timeout`, which makes a group of its own.
            if not self._exited.is_set() and os.getpgid(self._pid) == self._pid:
                groups.add(self._pid)
        for group in groups:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(group, number)

    def end(self, grace_s: float) -> None:
        """Sends SIGTERM, then SIGKILL. The output shows whether a shell script's child lives."""
        with self._starting:
            has_ended, self._ends = self._ends, True
        if has_ended or not self._copier:
            return
        deadline = time.monotonic() + grace_s
        if not self._is_terminated:
            self.terminate()
        self._exited.wait(grace_s)
        if self._rank_pid() or not self._rank_name():    # loaders outlast SIGTERM
            self._copier.join(max(deadline - time.monotonic(), 0))
        # Such as the server of an image's files, which has a process group of its own.
        contained = [processes.name_of(pid) for pid in processes.descendants(os.getpid())
                     if processes.is_contained(pid)]
        self._signal(signal.SIGKILL)
        for name in contained:
            processes.send(name, signal.SIGKILL)
        self._exited.wait(KILL_WAIT_S)
