"""The counters and the switches.

`switch` and `switched` take these arguments:

- `pinning=False`, `streams=False`: pinning fails; new streams fail
- `races=False`: no `Race`, only the wrong data
- `memory_bytes`: the limit of each device
- `stored_bytes`: Larger allocations have no storage. Work on them is only counted, and its results
  read as zeros.

`counted` has these counters:

- `kernels`, `kernel_bytes`, `op:NAME`: launches, and the bytes of their arguments and results. A
  view is none. `_foreach` operators count about as CUDA launches them.
- `waits`: waits of the host
- `spins`: waits of other threads than the main one for a stream, or for an event without
  `blocking=True`. They keep a core busy.
- `copies`, `to_host_pinned_bytes`, `to_host_pageable_bytes`: copies between host and device; the
  same with `to_device`
- `registered_bytes`: `cudaHostRegister`
- `collectives`, `collective_bytes`: calls, and the larger of input and output
- `beside:COUNTER`: the part that was not on the default stream
- `inside_s`, `inside_cpu_s`: the simulator's own time
"""
import collections
import contextlib
import functools
import threading
import time
import types

from . import backend

counts = collections.Counter()
thread_inside_cpu_s = collections.Counter()
_timed = set()      # threads
switches = types.SimpleNamespace(pinning=True, streams=True, races=True, memory_bytes=80 << 30,
                                 stored_bytes=1 << 62)


def count(stream, **amounts):
    for name, amount in amounts.items():
        counts[name] += amount
        if stream >= backend.DEVICES:
            counts[f"beside:{name}"] += amount


@contextlib.contextmanager
def counted():
    """Yields a Counter, which has the block's counts once the block has ended."""
    before, found = counts.copy(), collections.Counter()
    try:
        yield found
    finally:
        found.update(counts.copy() - before)


def timed(function):
    """Counts its time as the simulator's. The clock is read first and last, or the meter's own
    work would count as the caller's."""
    @functools.wraps(function, updated=())
    def measured(*arguments, **keywords):
        thread = threading.get_ident()
        if thread in _timed:
            return function(*arguments, **keywords)
        began_cpu_s, began_s = time.thread_time(), time.perf_counter()
        _timed.add(thread)
        try:
            return function(*arguments, **keywords)
        finally:
            _timed.remove(thread)
            wall_s = time.perf_counter() - began_s
            counts["inside_s"] += wall_s
            cpu_s = time.thread_time() - began_cpu_s
            counts["inside_cpu_s"] += cpu_s
            thread_inside_cpu_s[thread] += cpu_s
    return measured


def switch(**changes):
    assert changes.keys() <= vars(switches).keys(), changes
    vars(switches).update(changes)
    backend.limit_bytes.value, backend.pins.value = switches.memory_bytes, switches.pinning


@contextlib.contextmanager
def switched(**changes):
    before = dict(vars(switches))
    switch(**changes)
    try:
        yield
    finally:
        switch(**before)


switch()
