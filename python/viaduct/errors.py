"""Errors in the words of a script's author, and how a failing script ends the job.

A rank that dies is started again, because machines fail. A script that raises tells the coordinator
its exception. It may get another try; otherwise the whole job ends with that text.
"""
from __future__ import annotations

import contextlib
import itertools
import os
import re
import signal
import sys
import threading
import traceback
from types import TracebackType
from typing import Callable, Optional, Type

from . import ending
from .ending import exit_now

GANG_OVER = -11     # of viaduct.h: this launch of the ranks is over, the agent starts another
JOB_FAILED = -3
FAULTY_SITE = -8    # coordinator/core/core_errors.c
MAY_PASS, UNKNOWN_CAUSE = -7, -11       # coordinator/core/core_errors.c
TEXT_MAX = 400      # characters; the rank's name and the script's line must fit into a message too
EXIT_AGAIN = 75     # tells the agent that the process is to be started again
# In the texts of libviaduct, PyTorch, cuBLAS, cuDNN and Triton. Their types do not tell.
GPU_FAULTS = ("CUDA error", "CUDA driver error", "CUDNN_STATUS_EXECUTION_FAILED", "Error [CUDA]")
GPU_MISTAKES = ("device-side assert triggered", "out of memory", "ALLOC_FAILED")
WITHHELD = ("its text stays in the rank's output at that site, because it could quote a "
            "restricted source")
TAIL_BYTES = 2000
PRINTED_ERROR = re.compile(r"^(?:[\w.]*(?:Error|Exception)): .*", re.MULTILINE)
LOADER_DIED = re.compile(r"DataLoader worker \(pid.*\) (is killed by signal|exited unexpectedly)")


class ViaductError(RuntimeError):
    """The run cannot go on, or not in this process. A script must let it end the process.

    Args:
        text: What has happened.
        code: An error code of `viaduct.h`. It is kept as the attribute `code`.

    Example:
        ```python
        try:
            train(batch)
        except viaduct.ViaductError:
            log_file.flush()
            raise
        ```
    """

    def __init__(self, text: str, code: int = JOB_FAILED) -> None:
        super().__init__(text)
        self.code = code


class TrainingError(RuntimeError):
    """About weights or losses. Its text quotes no data."""

    may_leave_site = True


class FaultySiteError(TrainingError):
    """The run goes on without this site, if it can."""


def ends_only_process(why: Optional[BaseException]) -> bool:
    """Whether a new process can continue the job: the gang is over, a loader process was killed,
    or the GPU failed."""
    if isinstance(why, ViaductError) and why.code == GANG_OVER:
        return True
    return _gpu_failed(why) or _lost_batch(why) or (
        isinstance(why, RuntimeError) and bool(LOADER_DIED.match(str(why))))


def _lost_batch(why: Optional[BaseException]) -> bool:
    """A dying loader process hands over no memory. PyTorch names it only once it is gone."""
    if not isinstance(why, (ConnectionError, EOFError)):
        return False
    names = {frame.f_code.co_name for frame, _ in traceback.walk_tb(why.__traceback__)}
    return "rebuild_storage_fd" in names and bool(names & {"_try_get_data", "_pin_memory_loop"})


def _gpu_failed(why: Optional[BaseException]) -> bool:
    return (isinstance(why, RuntimeError) and any(text in str(why) for text in GPU_FAULTS)
            and not any(text in str(why) for text in GPU_MISTAKES))


def _is_ours(filename: str) -> bool:
    return filename.startswith(os.path.dirname(__file__) + os.sep)


def failure_code(value: Optional[BaseException], trace: Optional[TracebackType]) -> int:
    """What the coordinator is told, which decides whether the ranks get another try."""
    if isinstance(value, FaultySiteError):
        return FAULTY_SITE
    if isinstance(value, (OSError, MemoryError)):
        return MAY_PASS
    frames = traceback.extract_tb(trace)
    refusal = isinstance(value, ViaductError) or (frames and _is_ours(frames[-1].filename))
    on_gpu = isinstance(value, RuntimeError) and any(text in str(value) for text in GPU_MISTAKES)
    return JOB_FAILED if refusal or on_gpu else UNKNOWN_CAUSE


def describe(kind: Type[BaseException], value: Optional[BaseException],
             trace: Optional[TracebackType], short: bool = False) -> str:
    """One line: the exception, and the innermost line of the script that it came from.

    short: a long text loses its middle, so that the line fits into a message to the coordinator.
    """
    lines = traceback.format_exception_only(kind, value)
    # A syntax error begins with its place, and notes follow the message.
    text = "".join(itertools.dropwhile(lambda line: line.startswith(" "), lines))
    places = [(f.filename, str(f.lineno)) for f in traceback.extract_tb(trace)]
    # A DataLoader puts the traceback of its process into the message.
    _, wrapped, inner = text.replace("\\n", "\n").rpartition("Traceback (most recent call last):")
    if wrapped:
        places += re.findall(r'File "(.*)", line (\d+)', inner)
        text = re.split(r"\n(?=\S)", inner, maxsplit=1)[-1]
    text = " ".join(text.split())
    if _lost_batch(value):
        text = f"a DataLoader worker has died: {text}"
    standard = os.path.dirname(os.__file__) + os.sep, "<frozen "
    own = [place for place in places if "site-packages" not in place[0]
           and "dist-packages" not in place[0] and not _is_ours(place[0])
           and not place[0].startswith(standard)]
    if short and len(text) > TEXT_MAX and not (places and _is_ours(places[-1][0])):
        text = f"{text[:TEXT_MAX * 2 // 3]} ... {text[-TEXT_MAX // 3:]}"
    where = (own or places)[-1:]
    return f"{text} ({os.path.basename(where[0][0])}:{where[0][1]})" if where else text


def may_leave_site(value: Optional[BaseException]) -> bool:
    """Whether its text surely quotes no data. A DataLoader adds lines of its process."""
    return getattr(value, "may_leave_site", False) is True and "\n" not in str(value)


def _without_text(kind: Type[BaseException], trace: Optional[TracebackType]) -> str:
    return f"{kind.__name__}{describe(Exception, Exception(), trace)[len('Exception'):]}"


def _output_size() -> int:
    with contextlib.suppress(OSError):
        return os.fstat(2).st_size      # a pipe has none
    return 0


def _printed_error(begin: int) -> str:
    """The exception of a traceback at the end of this process's output file, or else nothing."""
    with contextlib.suppress(OSError, ValueError):
        sys.stdout.flush()
        sys.stderr.flush()
        if _output_size() > begin:
            with open("/proc/self/fd/2", "rb") as file:
                file.seek(max(begin, _output_size() - TAIL_BYTES))
                return "".join(PRINTED_ERROR.findall(file.read().decode(errors="replace"))[-1:])
    return ""


class Reporter:
    """Hears of exceptions that nobody catches, in any thread, while a run is joined."""

    def __init__(self, fail: Callable[[str, int], None],
                 passes: Callable[[Optional[BaseException]], bool],
                 withholds: bool = False) -> None:
        """passes(exception): it is no mistake of the script, and a new start of the ranks may well
        go on. withholds: the texts of exceptions must not leave the site."""
        self._fail, self._passes, self._withholds = fail, passes, withholds
        self._hook, self._thread_hook = sys.excepthook, threading.excepthook
        self._interrupt = signal.SIG_DFL
        self._output_from = _output_size()
        self.told = False

    def install(self) -> None:
        sys.excepthook, threading.excepthook = self._on_exception, self._on_thread
        if threading.current_thread() is threading.main_thread():
            self._interrupt = signal.getsignal(signal.SIGINT)
            if self._interrupt is signal.default_int_handler:
                # Ctrl-C reaches every process of a terminal; `viaduct run` decides what it means.
                signal.signal(signal.SIGINT, signal.SIG_IGN)

    def remove(self) -> None:
        if sys.excepthook == self._on_exception:
            sys.excepthook = self._hook
        if threading.excepthook == self._on_thread:
            threading.excepthook = self._thread_hook
        if (threading.current_thread() is threading.main_thread()
                and self._interrupt is signal.default_int_handler):
            signal.signal(signal.SIGINT, self._interrupt)

    def ended_early(self, text: str) -> None:
        """At exit. Another excepthook, or a wrapper such as Hydra's, may have taken an error."""
        if self.told or ending.has_begun():
            return
        ending.begin(1)
        uncaught = getattr(sys, "last_value", None)
        printed = _printed_error(self._output_from)[:TEXT_MAX // 2]
        if uncaught is not None:
            self._tell(type(uncaught), uncaught, uncaught.__traceback__)
        elif printed:
            printed = f"an error was printed ({WITHHELD})" if self._withholds else printed
            self._fail(f"{printed}; then {text}", UNKNOWN_CAUSE)
        else:
            self._fail(text, JOB_FAILED)

    def _tell(self, kind: Type[BaseException], value: Optional[BaseException],
              trace: Optional[TracebackType]) -> None:
        if not self.told:
            self.told = True
            hides = self._withholds and not may_leave_site(value)
            self._fail(f"{_without_text(kind, trace)}; {WITHHELD}" if hides
                       else describe(kind, value, trace, short=True), failure_code(value, trace))

    def _exit_if_passing(self, kind: Type[BaseException], value: Optional[BaseException],
                         trace: Optional[TracebackType]) -> None:
        if self._passes(value):
            cause = describe(kind, value, trace).replace("\n", " ")     # the agent reports one line
            print(f"viaduct: starts again: {cause}", file=sys.stderr)
            if (_gpu_failed(value) or isinstance(value, ViaductError)
                    or threading.current_thread() is not threading.main_thread()):
                exit_now(EXIT_AGAIN)
            else:
                self.told = True
                ending.exit_soon(EXIT_AGAIN)

    def _on_exception(self, kind: Type[BaseException], value: BaseException,
                      trace: Optional[TracebackType]) -> None:
        if issubclass(kind, KeyboardInterrupt):
            exit_now(128 + signal.SIGINT)
        self._exit_if_passing(kind, value, trace)
        if issubclass(kind, ViaductError):
            print(f"viaduct: {value}", file=sys.stderr, flush=True)
        else:
            self._hook(kind, value, trace)
        ending.begin(1)
        self._tell(kind, value, trace)

    def _on_thread(self, args: threading.ExceptHookArgs) -> None:
        self._exit_if_passing(args.exc_type, args.exc_value, args.exc_traceback)
        self._thread_hook(args)
        if not issubclass(args.exc_type, SystemExit):
            self._tell(args.exc_type, args.exc_value, args.exc_traceback)
