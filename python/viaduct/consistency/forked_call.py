"""Runs the script's code in a forked child, so that it leaves no trace in the rank.

A data set may draw random numbers, fill caches, or open files that its workers must not inherit.
"""
from __future__ import annotations

import contextlib
import ctypes
import fcntl
import gc
import json
import os
import select
import signal
import stat
import time
import warnings
from collections.abc import Iterator
from typing import Any, Callable, NoReturn

import torch

PR_SET_PDEATHSIG = 1


def _detach_descriptors(keep: int) -> None:
    """A child shares file positions, pipes and connections with its parent."""
    null = os.open(os.devnull, os.O_RDWR)
    for fd in set(map(int, os.listdir("/proc/self/fd"))) - {keep, null}:
        try:
            mode, access = os.fstat(fd).st_mode, fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE
        except OSError:     # that of listdir()
            continue
        if stat.S_ISDIR(mode):
            continue
        other = null
        if stat.S_ISREG(mode) and access != os.O_WRONLY and fd not in (1, 2):
            with contextlib.suppress(OSError):
                other = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY)
                os.lseek(other, os.lseek(fd, 0, os.SEEK_CUR), os.SEEK_SET)
        os.dup2(other, fd)
        if other != null:
            os.close(other)


def _child(work: Callable[[], Iterator[Any]], pipe: int) -> NoReturn:
    try:
        gc.disable()        # a finalizer could delete the parent's temporary files
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        _detach_descriptors(pipe)
        torch.set_num_threads(1)        # OpenMP's threads are the parent's
        for item in work():
            os.write(pipe, json.dumps(item).encode() + b"\n")
    finally:
        os._exit(0)


def results_of(work: Callable[[], Iterator[Any]], limit_s: float) -> list[Any]:
    """What `work` yields until it ends, fails, crashes or runs out of time. It must fit JSON."""
    reading, writing = os.pipe()
    try:
        with warnings.catch_warnings():     # of threads, as for each DataLoader
            warnings.simplefilter("ignore", DeprecationWarning)
            pid = os.fork()
    except OSError:
        pid = -1
    if pid == 0:
        _child(work, writing)
    os.close(writing)
    data, until, ready = b"", time.monotonic() + limit_s, select.poll()
    ready.register(reading, select.POLLIN)
    try:
        while ready.poll(max(until - time.monotonic(), 0) * 1000):
            if not (more := os.read(reading, 65536)):
                break
            data += more
    finally:
        os.close(reading)
        if pid > 0:
            with contextlib.suppress(ProcessLookupError, ChildProcessError):
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
    return [json.loads(line) for line in data.split(b"\n")[:-1]]
