"""Tells background.py when a thread, a task of a thread pool or a child process begins."""
from __future__ import annotations

import contextlib
import contextvars
import functools
import os
import re
from typing import Any, Callable

from .... import patches
from .background import Background


def _name(function: Any, *arguments: Any) -> str:
    if isinstance(function, functools.partial):
        return _name(function.func, *function.args, *arguments)
    if arguments and isinstance(getattr(function, "__self__", None), contextvars.Context):
        return _name(*arguments)
    function = function if hasattr(function, "__qualname__") else type(function)
    return f"{getattr(function, '__module__', '')}.{function.__qualname__}"


def _name_of_target(runner: Any) -> str:
    return _name(vars(runner).get("_target") or runner)


def _exit_code(pid: int, reaped: Callable[[], int | None]) -> int | None:
    """Returns a child's exit code, but leaves it to the program's own wait. None: it runs."""
    try:
        found = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        return found.si_status if found else None
    except ChildProcessError:
        with contextlib.suppress(ValueError):   # the program has closed the object
            return reaped()
        return 0


def install(background: Callable[[], Background | None]) -> None:
    """Patches the calls that begin a job. background: gives nothing in a fork of the rank."""
    def start_thread(original: Callable[..., None], thread: Any) -> None:
        if not (own := background()) or thread.ident or thread.name.startswith("viaduct"):
            return original(thread)
        job, run = own.begin(_name_of_target(thread)), thread.run

        def run_job() -> None:
            del thread.run      # a cycle would keep the thread's arguments alive
            own.run(job, run)
        thread.run = run_job
        return original(thread)

    def submit(original: Callable[..., Any], pool: object, function: Any, /, *arguments: Any,
               **keywords: Any) -> Any:
        if not (own := background()):
            return original(pool, function, *arguments, **keywords)
        job = own.begin(_name(function, *arguments), is_task=True)
        future = original(pool, own.run, job, functools.partial(function, *arguments, **keywords))
        future.add_done_callback(lambda done: own.end(job, True) if done.cancelled() else None)
        return future

    def start_process(original: Callable[..., None], process: Any) -> None:
        name = _name_of_target(process)
        original(process)
        if own := background():
            own.follow(name, process.pid,
                       functools.partial(_exit_code, process.pid, lambda: process.exitcode))

    def start_command(original: Callable[..., None], child: Any, /, *arguments: Any,
                      **keywords: Any) -> None:
        original(child, *arguments, **keywords)
        if own := background():     # the name has no path of a save, and no step
            own.follow(" ".join(re.findall("[A-Za-z]+", str(child.args))[:8]), child.pid,
                       functools.partial(_exit_code, child.pid, child.poll))

    patches.wrap("threading:Thread.start", start_thread)
    patches.wrap("concurrent.futures.thread:ThreadPoolExecutor.submit", submit)
    patches.wrap("multiprocessing.process:BaseProcess.start", start_process)
    patches.wrap("subprocess:Popen.__init__", start_command)
