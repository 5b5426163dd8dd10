"""Ends a script by an exception, so that its `finally` blocks and atexit handlers run.

The agent kills a rank that is in the way of a restart or of the run's end. One that has said that
it only cleans up gets time for that (run/agent/endings.c).
"""
from __future__ import annotations

import atexit
import contextlib
import os
import signal
import sys
import threading
import time
from pathlib import Path
from typing import NoReturn

END_SIGNAL = signal.SIGRTMIN + 6 if sys.platform == "linux" else 0
LINGER_S = 5.0  # for threads and processes that the code after the loop would have ended
_begun = threading.Event()


def exit_now(code: int) -> NoReturn:
    """Ends this process without the script's own clean-up, as a kill would."""
    for stream in sys.stdout, sys.stderr:
        with contextlib.suppress(OSError, ValueError):  # a full disk, a closed stream
            stream.flush()
    os._exit(code)


def exit_soon(code: int) -> NoReturn:
    """Likewise, after the atexit handlers. They may wait for ranks that are gone."""
    limit = threading.Timer(LINGER_S, exit_now, [code])
    limit.daemon = True
    limit.start()
    if END_SIGNAL:      # its usual exception would cut a handler short
        signal.signal(END_SIGNAL, lambda *_: begin(code))
    atexit._run_exitfuncs()
    exit_now(code)


def has_begun() -> bool:
    return _begun.is_set()


def begin(code: int) -> None:
    """From here on this process only cleans up. For the main thread; `code` is its exit code."""
    if has_begun():
        return
    _begun.set()
    with contextlib.suppress(OSError, KeyError):  # the agent then ends it sooner
        name = "finished-cleans-{VIADUCT_SITE}-{VIADUCT_RANK}".format_map(os.environ)
        Path(os.environ["VIADUCT_RUN"], "state", name).write_text(os.environ["VIADUCT_INCARNATION"])
    with contextlib.suppress(RuntimeError):  # the interpreter ends already
        threading.Thread(target=_end_stragglers, args=[code], daemon=True).start()


def stopped() -> SystemExit:
    """To raise when the run has ended early. The code after the loop expects a trained model."""
    if os.environ.get("VIADUCT_REHEARSAL"):     # a `finally` block might replace the real model
        exit_now(0)
    begin(0)
    return SystemExit(0)


def _end_stragglers(code: int) -> None:
    """The interpreter would wait for ever for a thread or process that nobody tells to end."""
    main = threading.main_thread()
    main.join()
    time.sleep(LINGER_S)
    processes = sys.modules.get("multiprocessing")
    # Daemons end by themselves. A killed loader process would raise an error in the main thread.
    killed = [process for process in (processes.active_children() if processes else ())
              if not process.daemon]
    for process in killed:
        process.kill()
    if killed:
        time.sleep(1)  # a thread may only have waited for them
    names = [t.name for t in threading.enumerate() if t is not main and not t.daemon]
    if names:
        print(f"viaduct: ends without waiting for the threads {', '.join(names)}", flush=True)
        atexit._run_exitfuncs()
        exit_now(code)


def _on_end_signal(*_: object) -> None:
    if not has_begun():
        raise stopped()


def listen() -> None:
    """The agent signals a script that does not notice the end of the run, as in an evaluation."""
    if END_SIGNAL and threading.current_thread() is threading.main_thread():
        signal.signal(END_SIGNAL, _on_end_signal)
