"""Stands in for what lies outside a rank, so that 8 ranks of a large model fit on one machine.

The link commits each round at once, and every other site says what this one says. Seals, boxes and
the journal have their sizes but no pages.

A sum arrives in SLICES, from two servers at once. "under link:COUNTER" is the part of a count
between a round's give() and its last slice, if the rank looks for slices.
"""
import ctypes
import itertools
import mmap
import os
import time

from viaduct.common.native.link import ENCODINGS, Span
from viaduct.loop.mesh import transport_check
from viaduct.loop.mesh.site import Site
from viaduct.loop.sync import duplicate_data, notes
from viaduct.loop.sync.exchange import exchanges
from viaduct.loop.sync.exchange.journal import Journal

from .meter import counts, timed

MAP_NORESERVE = 0x4000
SLICES = 32
CODE_BITS = {"none": 32, "bf16": 16, "int8": 8.125, "int4": 4.25}


def reading():
    found = counts.copy()
    found["host_s"] = time.thread_time() - found["inside_cpu_s"]
    return found


class Box:
    def __init__(self, sizes):
        self._memory = mmap.mmap(-1, sum(sizes.values()) + 1, mmap.MAP_PRIVATE | MAP_NORESERVE)
        first = ctypes.addressof(ctypes.c_char.from_buffer(self._memory))
        self.spans = {index: Span(at, size) for (index, size), at in
                      zip(sizes.items(), itertools.accumulate(sizes.values(), initial=first))}

    def __call__(self, tensor):
        return self.spans[tensor].address


class Link:
    job, site, generation, stopped = "echo", 0, 1, False

    def __init__(self, settings, codec, tensors, own):
        self._sites, self._version, self._used, self.before_free = settings.sites, 0, {}, []
        self._own, self._slices, self._at_give = own, 0, None
        self.encoding, bits = ENCODINGS[codec], CODE_BITS[codec]
        self.outbox, self.inbox = (Box({i: 256 * -(-tensors[i][1] // 64) for i in own})
                                   for _ in range(2))
        self._codes = Box({i: 0 if tensors[i][2] else 4 * int(-(-tensors[i][1] * bits // 32))
                           for i in own})

    def codebox(self, tensor):
        return self._codes.spans[tensor]

    def received(self, tensor):
        return self._used.get(tensor, 0)

    def give(self, *arguments):
        self._commit(*arguments)
        self._slices, self._at_give = 0, reading()

    def bring_slice(self):
        self._slices += 1
        if self._slices == SLICES:
            counts.update({f"under link:{key}": amount
                           for key, amount in (reading() - self._at_give).items()})
        return self._slices >= SLICES

    def arrived_once(self):
        sizes = [self.received(i) for i in self._own]
        half = sum(sizes) / 2
        return [(end - size) % half + size <= half * self._slices / SLICES or self._slices >= SLICES
                for size, end in zip(sizes, itertools.accumulate(sizes))]

    def peek(self, tensor):
        return ctypes.string_at(self.inbox(tensor), 4 * self.received(tensor))

    @timed
    def _commit(self, number, used, totals, raw=False, encoded=()):
        self._version, self._used, encoded = number + 1, dict(used), set(encoded)
        counts.update(rounds=1, link_bytes=sum(self.codebox(i).size_bytes if i in encoded else 4 * n
                                               for i, n in used.items()))
        for index, name in enumerate(self._sites) if 0 in used else ():
            (note,) = notes.decode(ctypes.string_at(self.outbox(0), 4 * used[0]))
            data = notes.encode([note._replace(fields={**note.fields, "site": name})])
            ctypes.memmove(self.inbox(index), data, len(data))
            self._used[index] = len(data) // 4

    def wait(self, at_least):
        return self._version

    def notice(self, kind, step, text):
        assert kind.startswith("same/"), text

    def __getattr__(self, name):
        """The other calls only inform the coordinator."""
        return lambda *_, **__: None


def install(settings, codec):
    """In a forked rank, for good."""
    collective, all_come, write = Site.collective, Site.all_come, Journal.write

    @timed
    def counted_collective(*arguments):
        counts["gloo_calls"] += 1
        collective(*arguments)

    @timed
    def counted_vote(*arguments):
        """The store of these ranks is a file, which they poll. That of a run lets them sleep."""
        counts["gloo_calls"] += 2
        return all_come(*arguments)

    def counted_write(journal, number, tensors):
        counts["journal_bytes"] += sum(each.nbytes for each in tensors.values())
        write(journal, number, {i: each for i, each in tensors.items() if i < len(settings.sites)})

    Site.collective, Site.all_come, Journal.write = counted_collective, counted_vote, counted_write
    exchanges.Link = lambda tensors, own: Link(settings, codec, tensors, own)
    exchanges.Exchanges.arrives = lambda self, _: self.link.bring_slice()
    os.posix_fallocate, mmap.MAP_POPULATE = lambda *_: None, 0
    # These two run once, and need values.
    duplicate_data.check = lambda _: None
    transport_check.Proofs.passes = lambda *_: True
