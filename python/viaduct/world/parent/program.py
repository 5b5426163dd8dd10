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

from . import filters

TAIL_BYTES = 1 << 15
OUTPUT_WAIT_S = 0.5     # a process that the program has left behind may hold the pipe open
KILL_WAIT_S = 1.0
LOOK_S = 0.02
# Leads the group. Its input ends with the parent, however that dies.
KEEPER = "trap '' TERM INT HUP USR1 USR2; read line; rm -rf -- \"$1\"; kill -KILL 0"
RESET_SIGNALS = (signal.SIGPIPE, signal.SIGXFSZ, signal.SIGINT)


class Program:
    def __init__(self, scratch: str, rank_pid: Callable[[], int] = int) -> None:
        """scratch: is removed when the parent ends. rank_pid: of the process that trains, or 0."""
        self._rank_pid = rank_pid
        watched, self._lifeline = os.pipe()
        self._group = os.posix_spawn(
            "/bin/sh", ["viaduct-keeper", "-c", KEEPER, "viaduct-keeper", scratch],
            {"PATH": os.defpath}, file_actions=[(os.POSIX_SPAWN_DUP2, watched, 0)], setpgroup=0)
        os.close(watched)
        self._starting = threading.Lock()
        self._exited = threading.Event()
        self._copier: threading.Thread | None = None
        self._pid, self._ends, self._is_terminated = 0, False, False
        self.awaits_rank = False    # the program has got SIGTERM
        self._tail = b""

    def run(self, argv: Sequence[str], env: Mapping[str, str]) -> int:
        """Returns the exit code, or the negative number of a signal."""
        path = argv[0] if os.sep in argv[0] else shutil.which(argv[0], path=env.get("PATH"))
        if not path:
            raise FileNotFoundError(errno.ENOENT, "No such command on the PATH", argv[0])
        with self._starting:
            if self._ends:
                return -signal.SIGTERM
            output, its_end = os.pipe()
            pid = os.posix_spawn(
                path, list(argv), env, setpgroup=self._group, setsigdef=RESET_SIGNALS,
                file_actions=[(os.POSIX_SPAWN_DUP2, its_end, fd) for fd in (1, 2)])
            os.close(its_end)
            self._pid = pid
            self._copier = threading.Thread(target=self._copy, args=[output], daemon=True)
            self._copier.start()
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        # A shell or a launcher dies of SIGTERM at once, while its rank still saves.
        self.awaits_rank |= code in (-signal.SIGTERM, 128 + signal.SIGTERM)
        while self.awaits_rank and self._rank_status():
            time.sleep(LOOK_S)
        self._exited.set()
        self._copier.join(OUTPUT_WAIT_S)
        return -signal.SIGTERM if self._ends else code     # Lightning answers SIGTERM with code 0

    def _rank_status(self) -> dict[str, str]:
        """Returns what /proc says of the process that trains, or nothing if that has ended."""
        with contextlib.suppress(OSError):
            text = Path(f"/proc/{self._rank_pid()}/status").read_text(errors="replace")
            status = dict(line.split(":\t", 1) for line in text.splitlines() if ":\t" in line)
            return status if status["State"][0] not in "ZX" else {}
        return {}

    def has_hidden_end(self, pid: int) -> bool:
        """Returns whether that process has ended, and another one has got its exit code."""
        return pid not in (0, self._pid) and not os.path.exists(f"/proc/{pid}")

    def is_child(self, pid: int) -> bool:
        """Returns whether that process belongs to the program, and is not the one that trains."""
        with contextlib.suppress(ProcessLookupError):
            return pid != self._rank_pid() and os.getpgid(pid) in (self._group, self._pid)
        return False

    def warn(self, number: int) -> bool:
        """Sends that signal to the process that trains, if it has a handler for it."""
        if not int(self._rank_status().get("SigCgt", "0"), 16) >> (number - 1) & 1:
            return False
        with contextlib.suppress(ProcessLookupError):
            os.kill(self._rank_pid(), number)
        return True

    def terminate(self) -> None:
        """Sends SIGTERM to all processes, except those that filter the rank's output."""
        self._is_terminated = self.awaits_rank = True
        pids = filters.others(self._group, self._rank_pid())
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
        if not pids:
            self._signal(signal.SIGTERM)

    def _copy(self, output: int) -> None:
        while data := os.read(output, TAIL_BYTES):
            self._tail = (self._tail + data)[-TAIL_BYTES:]
            with contextlib.suppress(OSError):  # a full disk must not stop the program
                while data:
                    data = data[os.write(1, data):]

    def last_output(self) -> str:
        return self._tail.decode(errors="replace")

    def _signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._group, number)
        with contextlib.suppress(ProcessLookupError):
            # Such as `timeout`, which makes a group of its own.
            if not self._exited.is_set() and os.getpgid(self._pid) == self._pid:
                os.killpg(self._pid, number)

    def end(self, grace_s: float) -> None:
        """SIGTERM, then SIGKILL. The output shows whether the child of a shell script lives."""
        with self._starting:
            has_ended, self._ends = self._ends, True
        if has_ended or not self._copier:
            return
        deadline = time.monotonic() + grace_s
        if not self._is_terminated:
            self.terminate()
        self._exited.wait(grace_s)
        if self._rank_status() or not self._rank_pid():     # loaders outlast SIGTERM
            self._copier.join(max(deadline - time.monotonic(), 0))
        self._signal(signal.SIGKILL)
        self._exited.wait(KILL_WAIT_S)
