"""Lines that show that long work goes on, and other programs that do such work."""
from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import IO, TypeVar

from .. import console
from .needs import ExportError

EVERY_S = 10
LOG_BYTES = 1 << 20
PR_SET_PDEATHSIG = 1
# The tools get local folders, so they have no reason to reach a network.
OFFLINE = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "DO_NOT_TRACK": "1",
           "AWS_EC2_METADATA_DISABLED": "true"}
T = TypeVar("T")


def say(text: str) -> None:
    console.say(f"viaduct export: {text}")


def counted(batches: Iterable[T], what: str, total: int | None = None,
            unit: str = "batches") -> Iterator[T]:
    began = said = time.monotonic()
    for done, batch in enumerate(batches):
        now = time.monotonic()
        if now - said >= EVERY_S:
            left = f" of {total}, {(now - began) / max(done, 1) * (total - done):.0f} s left" \
                if total else ""
            say(f"{what}: {done} {unit}{left}")
            said = now
        yield batch


def _last_lines(file: IO[bytes], count: int) -> list[str]:
    """By position, because the program shares the file's offset."""
    size = os.fstat(file.fileno()).st_size
    text = os.pread(file.fileno(), 8192, max(0, size - 8192)).decode(errors="replace")
    return [line.strip() for line in text.splitlines() if line.strip()][-count:]


def end_with_parent() -> Callable[[], None]:
    """For preexec_fn. A killed export starts over, and must leave nothing that writes gigabytes."""
    prctl = ctypes.CDLL(None).prctl
    return lambda: prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def run_tool(what: str, command: Sequence[str], answers_errors: bool = False,
             read_log: Callable[[str], None] = lambda _: None, folder: Path | None = None) -> str:
    """Returns its standard output. answers_errors: that output explains a failure, if it exists.

    read_log: gets the beginning of its standard error. folder: its working directory.
    """
    from .memory import release_memory  # it imports PyTorch, which a hub may lack
    release_memory()
    environment = {name: value for name, value in {**os.environ, **OFFLINE}.items()
                   if name not in ("RANK", "LOCAL_RANK", "WORLD_SIZE")}
    with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as log:
        tool = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=out, stderr=log,
                                env=environment, cwd=folder, preexec_fn=end_with_parent())
        began = time.monotonic()
        while tool.poll() is None:
            try:
                tool.wait(EVERY_S)
            except subprocess.TimeoutExpired:
                last = "".join(_last_lines(out, 1) or _last_lines(log, 1))
                say(f"{what}: {time.monotonic() - began:.0f} s: {last[-80:]}")
        read_log(os.pread(log.fileno(), LOG_BYTES, 0).decode(errors="replace"))
        out.seek(0)
        text = out.read().decode(errors="replace")
        if tool.returncode == 0 or (answers_errors and tool.returncode == 1 and text):
            return text
        lines = _last_lines(log, 15)
    for line in lines:
        console.say(line)
    cause = next((line for line in reversed(lines) if "error" in line.lower()), "".join(lines[-1:]))
    end = f"signal {-tool.returncode}" if tool.returncode < 0 else f"exit code {tool.returncode}"
    raise ExportError(f"{what} ended with {end}: {cause[:200]}")
