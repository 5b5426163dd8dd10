"""Child processes whose wait can be interrupted. Their input and output touch no disk."""
from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

Tick = Callable[[], None]       # is called during each wait, and may raise Interrupted
Same = TypeVar("Same")
LOOK_S = 0.02
CLOSE_AT_EXEC = 1


def _memory_file(content: bytes = b"") -> int:
    """conda's Python has no os.memfd_create."""
    descriptor: int = ctypes.CDLL(None).memfd_create(b"viaduct", CLOSE_AT_EXEC)
    with open(descriptor, "wb", closefd=False) as file:
        file.write(content)
    os.lseek(descriptor, 0, os.SEEK_SET)
    return descriptor


def last_words(text: str, count: int = 3) -> str:
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    return " ".join(lines[-count:])[-700:]


class Child:
    """A process without a terminal, which ends with the `with` block."""

    def __init__(self, argv: Sequence[str], given: bytes = b"", **options: Any) -> None:
        self._output, self._errors = _memory_file(), _memory_file()
        self._read_bytes = 0
        source = _memory_file(given)
        try:
            self.process = subprocess.Popen(argv, stdout=self._output, stderr=self._errors,
                                            start_new_session=True, **{"stdin": source, **options})
        finally:
            os.close(source)

    def __enter__(self: Same) -> Same:
        return self

    def __exit__(self, *_: object) -> None:
        if self.process.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGTERM)
            try:
                self.process.wait(5)
            except subprocess.TimeoutExpired:
                os.killpg(self.process.pid, signal.SIGKILL)
                self.process.wait()
        if self.process.stdin:
            self.process.stdin.close()
        os.close(self._output)
        os.close(self._errors)

    @property
    def code(self) -> int | None:
        return self.process.poll()

    def new_lines(self) -> list[str]:
        """The whole lines of its output since the last call."""
        size = os.fstat(self._output).st_size - self._read_bytes
        text = os.pread(self._output, size, self._read_bytes)
        whole = text[:max(text.rfind(b"\n"), text.rfind(b"\r")) + 1]
        self._read_bytes += len(whole)
        return [os.fsdecode(line) for line in whole.splitlines()]

    def output(self) -> str:
        return os.fsdecode(os.pread(self._output, os.fstat(self._output).st_size, 0))

    def errors(self) -> str:
        return os.fsdecode(os.pread(self._errors, os.fstat(self._errors).st_size, 0))

    def wait(self, tick: Tick = lambda: None) -> int:
        while (code := self.code) is None:
            tick()
            time.sleep(LOOK_S)
        return code
