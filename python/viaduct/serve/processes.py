"""Programs that this package starts, and what Linux shows of them."""
from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

STOP_S = 10
LOG_BYTES = 16 << 20
LOG_TAIL_BYTES = 16 << 10
ESTABLISHED = "01"

# Stays beside the program, and ends its whole process group when the program ends or the pipe on
# stdin closes. So no server outlives a parent that was killed.
_GUARD = """
import os, signal, subprocess, sys, threading
child = subprocess.Popen(sys.argv[1:], stdin=subprocess.DEVNULL)
signal.signal(signal.SIGTERM, signal.SIG_IGN)
def orphaned():
    os.read(0, 1)
    os.killpg(0, signal.SIGKILL)
threading.Thread(target=orphaned, daemon=True).start()
print(f"exit code {child.wait()}", flush=True)
os.killpg(0, signal.SIGKILL)
"""
# The child imports from where its parent does, and never from the current folder.
_BUILTIN = ("import os, runpy, sys; sys.path[:] = sys.argv.pop(1).split(os.pathsep); "
            "runpy.run_module('viaduct.serve.builtin', run_name='__main__')")


def builtin_command() -> list[str]:
    return [sys.executable, "-I", "-c", _BUILTIN, os.pathsep.join(filter(None, sys.path))]


def find(program: str) -> str | None:
    """A build of llama.cpp comes first, as in the export."""
    top = program.startswith("llama-") and os.environ.get("VIADUCT_LLAMA_CPP")
    folders = [top, f"{top}/bin", f"{top}/build/bin"] if top else []
    return shutil.which(program, path=os.pathsep.join([*folders, *os.get_exec_path()]))


class Process:
    """A program with all that it starts. Its output goes to `log`."""

    def __init__(self, command: Sequence[str], log: Path, environment: Mapping[str, str]) -> None:
        self.log = log
        # They are for this package; a server in Python has its own.
        inherited = {k: v for k, v in os.environ.items() if k != "PYTHONSAFEPATH"}
        with log.open("ab") as out:
            self._guard = subprocess.Popen(
                [sys.executable, "-I", "-S", "-c", _GUARD, *command], stdin=subprocess.PIPE,
                stdout=out, stderr=out, env={**inherited, **environment}, start_new_session=True)

    def runs(self) -> bool:
        return self._guard.poll() is None

    def stop(self, patience_s: float = STOP_S) -> None:
        for signo in signal.SIGTERM, signal.SIGKILL:
            if self.runs():
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(self._guard.pid, signo)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._guard.wait(patience_s if signo == signal.SIGTERM else None)
        if self._guard.stdin:
            self._guard.stdin.close()

    def last_words(self) -> str:
        """The first error near the end of the log: later ones are its consequences."""
        with self.log.open("rb") as file:
            file.seek(max(self.log.stat().st_size - LOG_TAIL_BYTES, 0))
            lines = file.read().decode(errors="replace").splitlines()
        errors = [line for line in lines if re.search(r"error|fail|panic", line, re.IGNORECASE)]
        return " ".join(" ".join(errors[:1] + lines[-1:]).split())[:240]

    def trim_log(self) -> None:
        """llama.cpp logs each request."""
        with contextlib.suppress(OSError):
            if self.log.stat().st_size > LOG_BYTES:
                os.truncate(self.log, 0)

    def read_all(self, name: str) -> list[str]:
        """/proc/PID/NAME of the program and its children."""
        texts = []
        for folder in Path("/proc").glob("[0-9]*"):
            pid = int(folder.name)
            with contextlib.suppress(OSError):
                if pid != self._guard.pid and os.getpgid(pid) == self._guard.pid:
                    texts.append((folder / name).read_text(errors="replace"))
        return texts

    def peak_memory_bytes(self) -> int:
        return 1024 * sum(int(kib) for text in self.read_all("status")
                          for kib in re.findall(r"^VmHWM:\s*(\d+)", text, re.MULTILINE))


def connections_to(port: int) -> int:
    """Open connections of local clients to a port of the IPv4 loopback address."""
    with open("/proc/net/tcp") as table:
        return sum(row[2].endswith(f":{port:04X}") and row[3] == ESTABLISHED
                   for row in map(str.split, table))
