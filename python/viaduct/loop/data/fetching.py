"""Makes batches, here or in worker processes, with random numbers that follow from the position."""
from __future__ import annotations

import contextlib
import ctypes
import hashlib
import multiprocessing
import os
import random
import signal
import sys
import threading
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Callable

import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from ... import library

PR_SET_PDEATHSIG = 1
WORKER_OPTIONS = ("timeout", "multiprocessing_context", "prefetch_factor", "persistent_workers")


class WorkerStart:
    """First thing in a loader process: it ends with the rank, and not by signals to the run."""

    def __init__(self, then: Callable[[int], None] | None) -> None:
        # The signal comes at the end of the thread that started the process.
        self.tied = threading.current_thread() is threading.main_thread()
        self.then = then
        self.rank_pid = os.getpid()

    def __call__(self, worker: int) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if os.environ.get("VIADUCT_INCARNATION"):
            library.load().viaduct_helper_of(self.rank_pid)
        if self.tied and sys.platform == "linux":
            ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        parent = multiprocessing.parent_process()
        if parent and not parent.is_alive():        # ended before it was asked for its signal
            os._exit(1)
        # The script's worker_init_fn and data set expect their own object here, not our wrapper.
        info: Any = get_worker_info()
        if hasattr(getattr(info, "dataset", None), "scripts_dataset"):
            object.__setattr__(info, "dataset", info.dataset.scripts_dataset)
        if self.then:
            self.then(worker)


def mixed(*parts: object) -> int:
    """A seed of 63 bits for each tuple of numbers and strings."""
    return int.from_bytes(hashlib.blake2b(repr(parts).encode(), digest_size=8).digest(), "big") >> 1


def _numpy_random() -> Any:
    return sys.modules["numpy"].random if sys.modules.get("numpy") else None


def seed_host(seed: int) -> None:
    """Seeds the generators of Python, NumPy and PyTorch's CPU."""
    random.seed(seed)
    torch.default_generator.manual_seed(seed)
    if _numpy_random():
        _numpy_random().seed(seed % 2**32)


def _states() -> tuple[Any, Any, Any]:
    numpy = _numpy_random()
    state = numpy.get_state() if numpy else None
    if isinstance(state, tuple):    # NumPy restores a list several times faster than its array
        state = state[0], state[1].tolist(), *state[2:]
    return random.getstate(), torch.get_rng_state(), state


def _restore(states: tuple[Any, Any, Any]) -> None:
    random.setstate(states[0])
    torch.set_rng_state(states[1])
    if states[2] is not None:
        _numpy_random().set_state(states[2])


class Draws:
    """A private sequence of the global generators. The script's own sequence stays as it is."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._states: tuple[Any, Any, Any] | None = None

    @contextlib.contextmanager
    def active(self) -> Iterator[None]:
        outside = _states()
        if self._states is None:
            seed_host(self._seed)
        else:
            _restore(self._states)
        try:
            yield
        finally:
            self._states = _states()
            _restore(outside)


def unchanged(item: object) -> Any:
    return item


class Produced(IterableDataset[Any]):
    """A generator function as a data set, so that a worker process can run it."""

    def __init__(self, produce: Callable[..., Iterator[object]], *arguments: object) -> None:
        self._produce, self._arguments = produce, arguments

    def __iter__(self) -> Iterator[Any]:
        return self._produce(*self._arguments)


def pipeline(items: Any, workers: int, options: Mapping[str, Any],
             tasks: Iterable[object] | None = None) -> DataLoader[Any]:
    """PyTorch's processes, prefetching and pinning for items that are whole batches."""
    chosen = {name: options[name] for name in WORKER_OPTIONS if workers and name in options}
    if workers:
        chosen["worker_init_fn"] = WorkerStart(options.get("worker_init_fn"))
    # With a generator of its own, a new iterator draws nothing from the script's.
    return DataLoader(items, batch_size=None, sampler=tasks, num_workers=workers,
                      collate_fn=unchanged, pin_memory=options.get("pin_memory", False),
                      generator=torch.Generator(), **chosen)


def pinned(batch: object, options: Mapping[str, object]) -> Any:
    """A batch that was made in this process, in pinned memory if the script asked for that."""
    if options.get("pin_memory") and torch.cuda.is_available():
        return next(iter(pipeline([batch], 0, options)))
    return batch
