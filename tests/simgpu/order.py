"""What has happened before what, by a vector clock per stream, and the work that lands late.

Stream number n belongs to device n % DEVICES. The lowest numbers are the default streams.
"""
import collections
import functools
import os
import threading
from typing import Callable, NamedTuple

import torch

from . import backend, memory
from .meter import counts, switches, timed

ALLOCATE, FREE, MOVE, KEEP, RECORD, BLOCK, FORGET = range(7)        # as in backend.cpp
STREAM, EVENT, DEVICE = range(3)


class Race(AssertionError):     # no RuntimeError, which a fallback would swallow
    """A real GPU could give wrong data here."""


class Late(NamedTuple):
    stream: int
    clock: dict
    spans: list
    land: Callable


class _Thread(threading.local):
    is_inside = is_capturing = False
    error = 0       # CUDA keeps it for the next launch


clocks = collections.defaultdict(dict)      # stream: {stream: the last tick that it follows}
awaited = {}                                # the host's clock
contexts = set()                            # the devices that this process has opened
late, thread = [], _Thread()
_events, _freed, _races, _lock = {}, collections.defaultdict(list), [], threading.Lock()
os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release,
                    after_in_child=_lock.release)


def inside(function, raises=True):
    """For each entrance to the simulator: one thread at a time, with the log read, and timed."""
    @timed
    @functools.wraps(function, updated=())
    def entered(*arguments, **keywords):
        if thread.is_inside:
            return function(*arguments, **keywords)
        with _lock, torch._C.DisableTorchFunction(), torch._C._DisableAutocast(), \
                torch._C._AutoDispatchBelowADInplaceOrView():
            thread.is_inside = True
            try:
                read_log()
                result = function(*arguments, **keywords)
                if _races and raises:
                    first, _races[:] = _races[0], []
                    raise Race(first)
                return result
            finally:
                thread.is_inside = False
    return entered


def race(text):
    if switches.races:
        _races.append(text)


def merge(clock, other):
    for stream, tick in other.items():
        if tick > clock.get(stream, 0):
            clock[stream] = tick


def read_log():
    for kind, subject, value, stream in backend.entries():
        if kind == ALLOCATE:
            _allocate(subject, value, stream)
        elif kind == FREE:
            block = memory.blocks.pop(subject)
            if len(block.uses) > 1:
                # The allocator waits for those streams, and so for all that they have waited for.
                block.kept_for |= {other for other in block.uses for kept in block.kept_for
                                   if all(use[0] != other for use in _unordered(block, kept))}
                _freed[block.stream].append(block)
        elif kind == MOVE:
            _move(memory.blocks[subject], memory.blocks[value])
        elif kind == KEEP and subject in memory.blocks:
            memory.blocks[subject].kept_for.add(value)
        elif kind == RECORD:
            _events[subject] = dict(clocks[value])
        elif kind == BLOCK:
            merge(clocks[value], _events.get(subject, {}))
        elif kind == FORGET:
            _events.pop(subject, None)


def _allocate(address, size_bytes, stream):
    """The caching allocator gives a freed block to the same stream at once."""
    for old in _freed.pop(stream, ()):
        for other, _, _, name in _unordered(old, stream):
            if other not in old.kept_for:
                race(f"a tensor of stream {stream} ({old.size_bytes} bytes) was freed while {name} "
                     f"on stream {other} may use it: keep it until a wait, or call record_stream")
                if old.storage is not None:
                    old.storage.fill_(memory.GARBAGE)
    block = memory.blocks[address] = memory.Block(address, size_bytes, stream)
    block.uses[stream] = {(memory.Span(address, address + size_bytes), True):
                          (clocks[stream].get(stream, 0), "the memory's previous owner")}


def _move(old, new):
    _land(clocks[new.stream], [memory.Span(old.address, old.address + old.size_bytes)])
    if old.storage is not None and new.storage is not None:
        size_bytes = min(old.size_bytes, new.size_bytes)
        new.storage[:size_bytes].copy_(old.storage[:size_bytes])


def _unordered(block, stream):
    for other, uses in block.uses.items():
        known = max(clocks[stream].get(other, 0), awaited.get(other, 0))
        for (span, writes), (tick, name) in reversed(uses.items()):
            if tick <= known:
                break
            yield other, span, writes, name


def queue(name, stream, reads, writes):
    """Takes the stream's next tick for work on these tensors. Returns their spans."""
    clock, spans = clocks[stream], []
    contexts.add(stream % backend.DEVICES)
    tick = clock[stream] = clock.get(stream, 0) + 1
    for tensors, is_write in ((reads, False), (writes, True)):
        for tensor in filter(torch.numel, tensors):
            spans.append(span := memory.span(tensor))
            if tensor.is_cpu:
                continue
            block = memory.block_of(tensor)
            is_alone = len(block.uses) == 1 and block.stream == stream
            for other, its_span, its_write, its_name in (
                    () if is_alone else _unordered(block, stream)):
                if (is_write or its_write) and span.shares_bytes(its_span):
                    race(f"{name} on stream {stream} {'writes' if is_write else 'reads'} a tensor "
                         f"{list(tensor.shape)} without waiting for {its_name} on stream {other}")
            uses = block.uses.setdefault(stream, {})
            uses.pop((span, is_write), None)
            uses[span, is_write] = tick, name
    return spans


def later(stream, spans, land):
    late.append(Late(stream, dict(clocks[stream]), spans, land))


def need(stream, spans):
    """Lands what the stream has waited for, as far as these bytes depend on it."""
    if late:
        _land(clocks[stream], spans)


def _any_meet(spans, others):
    """Span.meets without its calls, of which a seal would make millions."""
    for low, high, _ in spans:
        for other_low, other_high, _ in others:
            if low < other_high and other_low < high:
                return True
    return False


def _land(clock, spans=None):
    due, rest, needed = [], [], set(spans or ())
    for work in reversed(late):
        if work.clock[work.stream] <= clock.get(work.stream, 0) and (
                spans is None or _any_meet(work.spans, needed)):
            due.append(work)
            needed.update(work.spans)
        else:
            rest.append(work)
    late[:] = reversed(rest)
    for work in reversed(due):
        work.land()


def is_over(clock):
    return all(tick <= awaited.get(stream, 0) for stream, tick in clock.items())


def finish(clock):
    merge(awaited, clock)
    _land(awaited)


def wait(clock):
    counts["waits"] += 1
    finish(clock)


@backend.on_wait
@functools.partial(inside, raises=False)        # ctypes would drop the exception
def _wait_for(kind, which):
    if kind == DEVICE:
        clock = {}
        for stream in clocks:
            if stream % backend.DEVICES == which:
                merge(clock, clocks[stream])
        wait(clock)
    else:
        wait(clocks[which] if kind == STREAM else _events.get(which, {}))
