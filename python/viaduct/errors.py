"""Errors in the words of a script's author, and how a failing script ends the job at once.

A rank that dies is started again, because machines fail. A script that raises would raise again: it
tells the coordinator its exception instead, and the whole job ends with that text.
"""
from __future__ import annotations

import os
import signal
import sys
import threading
import traceback
from types import TracebackType
from typing import Callable, Optional, Type

GANG_OVER = -11     # of viaduct.h: this launch of the ranks is over, the agent starts another
JOB_FAILED = -3
EXIT_AGAIN = 75     # tells the agent that the process is to be started again
OWN_LOOP = ("The new interface, viaduct.join(model, state=...), trains such a script as written: "
            "see docs/manual/pytorch.md.")
# In the texts of libviaduct, PyTorch, cuBLAS, cuDNN and Triton. Their types do not tell.
GPU_FAULTS = ("CUDA error", "CUDA driver error", "CUDNN_STATUS_EXECUTION_FAILED", "Error [CUDA]")
GPU_MISTAKES = ("device-side assert triggered", "out of memory", "ALLOC_FAILED")


class ViaductError(RuntimeError):
    """The run cannot go on, or not in this process. `code` is viaduct.h's."""

    def __init__(self, text: str, code: int = JOB_FAILED) -> None:
        super().__init__(text)
        self.code = code


def ends_only_process(why: Optional[BaseException]) -> bool:
    """Whether the GPU failed or the gang is over, so that a new process can continue the job."""
    if isinstance(why, ViaductError) and why.code == GANG_OVER:
        return True
    return (isinstance(why, RuntimeError) and any(text in str(why) for text in GPU_FAULTS)
            and not any(text in str(why) for text in GPU_MISTAKES))


def describe(kind: Type[BaseException], value: Optional[BaseException],
             trace: Optional[TracebackType]) -> str:
    """One line: the exception, and the innermost line of the script that it came from."""
    last = traceback.format_exception_only(kind, value)[-1].strip()
    frames = traceback.extract_tb(trace)
    own = [f for f in frames if "site-packages" not in f.filename and "dist-packages" not in
           f.filename and not f.filename.startswith(os.path.dirname(__file__) + os.sep)]
    where = (own or frames)[-1:]
    return f"{last} ({os.path.basename(where[0].filename)}:{where[0].lineno})" if where else last


def exit_now(code: int) -> None:
    """Ends this process without the script's own clean-up, as a kill would."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


class Reporter:
    """Hears of exceptions that nobody catches, in any thread, while a run is joined."""

    def __init__(self, fail: Callable[[str], None],
                 passes: Callable[[Optional[BaseException]], bool]) -> None:
        """passes(exception): it is no mistake of the script, and a new start of the ranks may well
        go on."""
        self._fail, self._passes = fail, passes
        self._hook, self._thread_hook = sys.excepthook, threading.excepthook
        self._interrupt = signal.SIG_DFL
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

    def _tell(self, kind: Type[BaseException], value: Optional[BaseException],
              trace: Optional[TracebackType]) -> None:
        if not self.told:
            self.told = True
            self._fail(describe(kind, value, trace))

    def _exit_if_passing(self, kind: Type[BaseException], value: Optional[BaseException],
                         trace: Optional[TracebackType]) -> None:
        if self._passes(value):
            cause = describe(kind, value, trace).replace("\n", " ")     # the agent reports one line
            print(f"viaduct: starts again: {cause}", file=sys.stderr)
            exit_now(EXIT_AGAIN)

    def _on_exception(self, kind: Type[BaseException], value: BaseException,
                      trace: Optional[TracebackType]) -> None:
        if issubclass(kind, KeyboardInterrupt):
            exit_now(128 + signal.SIGINT)
        self._exit_if_passing(kind, value, trace)
        if issubclass(kind, ViaductError):
            print(f"viaduct: {value}", file=sys.stderr, flush=True)
        else:
            self._hook(kind, value, trace)
        self._tell(kind, value, trace)

    def _on_thread(self, args: threading.ExceptHookArgs) -> None:
        self._exit_if_passing(args.exc_type, args.exc_value, args.exc_traceback)
        self._thread_hook(args)
        if not issubclass(args.exc_type, SystemExit):
            self._tell(args.exc_type, args.exc_value, args.exc_traceback)
