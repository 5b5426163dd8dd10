"""A call that is under way, and the threads that carry it out."""
from __future__ import annotations

import contextlib
import queue
import threading
import weakref
from collections import deque
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, Callable, Protocol

import torch
import torch.distributed as dist

from ....common import locks
from ....common.tensors.devices import is_gpu
from ..timeouts import native_limits
from ..timeouts.limits import Limit
from . import callbacks, streams
from .tensors import behind

IDLE_S = 30.0
# Before 2.7, C++ may hold a Work and let its Python half die. So the newest are kept here.
_KEPT: deque[Work] = deque(maxlen=0 if torch.__version__ >= "2.7" else 8192)


class Kernels(Protocol):
    """Work on a device. A wait for it only orders the current stream."""

    def wait(self) -> object: ...

    def is_completed(self) -> bool: ...


class Latch:
    """Acts as a threading.Event that is never cleared, at a fraction of its cost."""

    def __init__(self) -> None:
        self.is_set = False
        self._bells: list[threading.Lock] = []

    def set(self) -> None:
        self.is_set = True
        for bell in self._bells.copy():
            with contextlib.suppress(RuntimeError):     # it is set twice
                bell.release()

    def wait(self, limit_s: float | None = None) -> bool:
        bell = threading.Lock()     # a SimpleQueue waits forever if it wakes after its timeout
        bell.acquire()
        self._bells.append(bell)        # before the look, so that set() cannot miss it
        try:
            if not self.is_set:
                bell.acquire(timeout=-1 if limit_s is None else max(limit_s, 0))
        finally:
            self._bells.remove(bell)
        return self.is_set


class Work(dist.Work):
    def __init__(self, outputs: Sequence[torch.Tensor], limit_s: float | None = None) -> None:
        """Makes an open call. limit_s: of wait(), for a call that has no time limit of its own."""
        super().__init__()
        self._held, self._outputs = list(outputs), [weakref.ref(each) for each in outputs]
        self._limit_s = limit_s
        self._done, self._lock = Latch(), locks.lock()
        self._error: BaseException | None = None
        self._promises: list[tuple[Any, list[torch.Tensor]]] = []
        self._at_end: list[Callable[[], None]] = []
        self.sender = -1
        self.kernels: list[Kernels] = []        # they may outlast the host's part of the call
        self.origin: callbacks.Origin | None = None
        self.position: streams.Position | None = None
        _KEPT.append(self)

    def finish(self, error: BaseException | None = None) -> None:
        if error is None:
            native_limits.follow_call()
            streams.leave(self)
        with self._lock:
            self._error = error
            self._done.set()
            promises, self._promises = self._promises, []
        while self._at_end:
            self._at_end.pop()()
        try:
            for promise, outputs in promises:
                self._keep(promise, outputs)
        finally:
            if called_back := streams.promised.pop(self, None):
                called_back.set()

    def _keep(self, promise: Any, outputs: list[torch.Tensor]) -> None:
        """Sets the result of a future, which notes how far the current stream is."""
        if self.kernels and outputs and not self._error:
            with behind(self.kernels, outputs[0].device, "results"):
                promise.set_result(outputs)
        else:
            promise.set_result(outputs)

    def at_end(self, action: Callable[[], None]) -> None:
        """Runs an action at the end, good or bad, and before the program's callbacks."""
        with self._lock:
            if not self._done.is_set:
                self._at_end.append(action)
                return
        action()

    def settle(self) -> None:
        """Waits for the end, good or bad."""
        self._done.wait()

    def _release(self) -> None:
        if _KEPT.maxlen:        # else the kept calls would keep their tensors
            self._held = []

    def wait(self, timeout: timedelta | None = None) -> bool:
        for work in (*streams.before(self.position), self):
            work._wait(timeout)
        for each in self.kernels:
            each.wait()
        return True

    def _wait(self, timeout: timedelta | None) -> None:
        limit_s = timeout.total_seconds() if timeout else self._limit_s
        if limit_s is None:
            self._done.wait()
        elif not Limit(limit_s).wait(self._done.wait):
            raise dist.DistBackendError(f"viaduct: Timed out after {limit_s:g} s, waiting for "
                                        "a call of another rank")
        self._release()
        streams.leave(self)
        if self._error:
            raise self._error

    def get_future(self) -> Any:
        def checked(done: Any) -> Any:      # C++ does not see the error of set_exception()
            if self._error:
                raise self._error
            return done.value()
        outputs = self.result()
        gpus: list[Any] = list({each.device for each in outputs if is_gpu(each.device)})
        promise: Any = torch.futures.Future(devices=gpus)
        future = promise.then(checked)
        if self.origin:
            callbacks.ORIGINS[future] = self.origin
        self._release()
        streams.leave(self)
        with self._lock:
            if not self._done.is_set:
                self._promises.append((promise, outputs))
                if gpus:
                    streams.promised.setdefault(self, Latch())
                return future
        self._keep(promise, outputs)
        return future

    def result(self) -> list[torch.Tensor]:
        return [tensor for each in self._outputs if (tensor := each()) is not None]

    def is_completed(self) -> bool:
        return self._done.is_set and (self._error is not None
                                        or all(each.is_completed() for each in self.kernels))

    def is_success(self) -> bool:
        return self._error is None

    def exception(self) -> BaseException | None:
        return self._error

    def source_rank(self) -> int:
        return self.sender

    def block_current_stream(self) -> None:
        self.wait()

    _source_rank = source_rank


def together(works: Sequence[Work]) -> Work:
    """Returns a work that ends when all of these have."""
    if len(works) == 1:
        return works[0]
    whole = Work([tensor for work in works for tensor in work.result()])
    whole.kernels = [each for work in works for each in work.kernels]
    if works:
        whole.origin = works[-1].origin
        if works[-1].position:
            streams.enter(whole, works[-1].position.stream)
    torch.futures.collect_all([work.get_future() for work in works]).add_done_callback(
        lambda _: whole.finish(next(filter(None, (work.exception() for work in works)), None)))
    return whole


class Threads:
    """Runs jobs, which begin in their order. So the oldest open call is under way on every rank.

    The threads of a ThreadPoolExecutor would keep a program that has failed from ending.
    """

    def __init__(self, most: int, idle_s: float = IDLE_S) -> None:
        self._most, self._idle_s = most, idle_s
        self._jobs: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._lock = locks.lock()
        self._ended = threading.Condition(self._lock)
        self._threads = self._open = self._drains = 0

    def start(self, job: Callable[[], None]) -> None:
        with self._lock:
            self._jobs.put(job)
            self._open += 1
            if self._threads < min(self._open, self._most):
                self._threads += 1
                threading.Thread(target=self._serve, name="viaduct-group", daemon=True).start()

    def drain(self, limit_s: float | None) -> bool:
        """Waits for all jobs, and returns whether they have ended within that time."""
        with self._lock:
            self._drains += 1
            try:
                return self._ended.wait_for(lambda: self._open == 0, limit_s)
            finally:
                self._drains -= 1

    def _serve(self) -> None:
        while True:
            try:
                job = self._jobs.get(self._idle_s > 0, self._idle_s)
            except queue.Empty:
                with self._lock:
                    if self._jobs.empty():
                        self._threads -= 1
                        return
                continue
            job()
            del job     # freeing a tensor while the interpreter ends would abort the process
            with self._lock:
                self._open -= 1
                if self._drains:
                    self._ended.notify_all()
