"""The counters and the switches."""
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
