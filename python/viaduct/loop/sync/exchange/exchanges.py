"""Carries out a rank's rounds between the sites. A committed round returns its stored sum.

The layout has one note for each site, which rank 0 fills and reads, and then the chunks of sums.py.
With top-k, each chunk is followed by one code for each site (topk_exchange.py).
"""
from __future__ import annotations

import ctypes
import functools
import json
import mmap
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, wait
from typing import Callable, NamedTuple, TypeVar

import torch

from .... import ending
from ....common import timing
from ....common.native.link import Link, Stopped, Totals
from ....common.settings import Settings
from ....errors import EXIT_AGAIN, GANG_OVER, ViaductError, exit_now
from ...mesh.site import Site
from .. import notes
from ..notes import Note
from .device_boxes import DeviceBoxes
from .journal import Journal

NOTE_BYTES = 32 << 20       # besides buffers; only what a note uses takes memory
LARGE_BYTES = 64 << 20
T = TypeVar("T")
Chunks = Callable[[int], torch.Tensor]


class Sum(NamedTuple):
    """Holds the notes and the sum of one round. `chunk` is valid until the next exchange."""

    notes: dict[str, Note]      # of the sites that took part, in the spec's order
    chunk: Chunks
    code: Callable[[int, str], torch.Tensor | None]     # of a chunk, if that site gave one
    is_in_inbox: bool           # else in the journal


class Share(NamedTuple):
    """Lists the chunks whose values, or whose codes of top-k, a rank has written."""

    chunks: Sequence[int]
    is_encoded: bool = False    # they lie in the codebox


def _memory(address: int, size_bytes: int) -> memoryview:
    return memoryview((ctypes.c_char * size_bytes).from_address(address)).cast("B")


def waiting(call: Callable[[], T]) -> T:
    """Makes a call of the link, and ends the script if the run ends meanwhile."""
    try:
        return call()
    except Stopped:
        raise ending.stopped() from None
    except ViaductError as why:
        if why.code == GANG_OVER:
            exit_now(EXIT_AGAIN)
        raise


def _in_background(call: Callable[[], T]) -> Future[T]:
    """Runs a call in a daemon thread, so that it does not keep the process alive."""
    future: Future[T] = Future()

    def work() -> None:
        try:
            future.set_result(call())
        except Exception as why:
            future.set_exception(why)

    threading.Thread(target=work, name="viaduct-fetch", daemon=True).start()
    return future


class Exchanges:
    """Owns the link, the journal, and the number of the next round."""

    def __init__(self, settings: Settings, site: Site, chunks: Sequence[tuple[str, int]],
                 own: range, buffer_bytes: int, code_words: Sequence[int] = ()) -> None:
        self._site, self._names = site, settings.sites
        self._has_quorum = bool(settings.quorum) and not settings.replay
        first = len(self._names)
        self._note_bytes = NOTE_BYTES + buffer_bytes
        layout = [(f"note.{i}", self._note_bytes // 4, True) for i in range(first)]
        self._stride = 1 + first if code_words else 1       # tensors for each chunk
        for i, (name, elements) in enumerate(chunks):
            layout.append((name, elements, False))
            layout += [(f"code.{i}.{j}", code_words[i], True) for j in range(self._stride - 1)]
        self._elements = [elements for _, elements, _ in layout]
        self._own = range(self._tensor(own.start) if site.rank else 0, self._tensor(own.stop))
        self._fetch: Callable[[], int] | None = None        # of the round that is given
        self._offer: Callable[[Share], None] | None = None  # until the link has that round
        self._arrival: Future[int] | None = None
        self.link_is_free = threading.Event()       # no merge of this rank is crossing
        self.link_is_free.set()
        self.listeners: list[Callable[[Mapping[str, Note]], None]] = []     # of each round
        self.own_fields: dict[str, object] = {}     # for each note of this site
        self.link = waiting(lambda: Link(layout, self._own))
        self.boxes = DeviceBoxes()
        self.link.before_free.append(self.boxes.release)
        self._views: dict[int, torch.Tensor] = {}
        self.round = self.version = 0
        self.needed_from = 0        # the newest seal does not contain this round

    def begin(self, journal_prefix: str) -> set[int]:
        """Finds the newest version, and returns the rounds that all ranks have kept.

        It is collective.
        """
        seen = [0, 1]
        while min(seen) != max(seen):       # a sum from before a restart may commit meanwhile
            self.version = waiting(lambda: self.link.wait(self.version))
            seen = [int(data) for data in self._site.gather(b"%d" % self.version)]
            self.version = max(seen)
        self.journal = Journal(journal_prefix, self.link.generation)
        kept = self._site.gather(json.dumps(sorted(self.journal.rounds)).encode())
        self.round = self.version
        return set.intersection(*(set(json.loads(rounds)) for rounds in kept))

    def repeat_from(self, number: int, needed_from: int) -> None:
        """Makes that round the next exchange after a restart. It may be committed already."""
        self.round, self.needed_from = number, needed_from

    def release_sums(self) -> None:
        """Lets the journal drop the rounds so far, because no restart will repeat them."""
        self.needed_from = self.round

    def _tensor(self, chunk: int, site: int = -1) -> int:
        """Returns the index of a chunk in the layout, or of a site's code of it."""
        return len(self._names) + self._stride * chunk + 1 + site

    def outbox(self, chunk: int) -> torch.Tensor:
        """Returns the tensor into which this rank puts its share of a chunk."""
        return self._view(self.link.outbox, self._tensor(chunk))

    def codebox(self, chunk: int) -> int:
        """Returns the address for a chunk's share, if the rank itself applies the link's codec."""
        return self.link.codebox(self._tensor(chunk)).address

    def code_outbox(self, chunk: int) -> torch.Tensor:
        """Returns the tensor into which this rank puts the top-k code of its share of a chunk."""
        return self._view(self.link.outbox, self._tensor(chunk, self.link.site))

    def _inbox(self, chunk: int) -> torch.Tensor:
        return self._view(self.link.inbox, self._tensor(chunk))

    def _view(self, box: Callable[[int], int], tensor: int) -> torch.Tensor:
        address = box(tensor)
        if address not in self._views:
            self._views[address] = torch.frombuffer(_memory(address, 4 * self._elements[tensor]),
                                                    dtype=torch.float32)
        return self._views[address]

    def _received(self, tensors: range) -> dict[int, memoryview]:
        used = {index: self.link.received(index) for index in tensors}
        return {i: _memory(self.link.inbox(i), 4 * n) for i, n in used.items() if n}

    @property
    def received_bytes(self) -> int:
        """Returns how many bytes the journal would keep of the newest sum."""
        return 4 * sum(map(self.link.received, self._own))

    def stored(self, number: int) -> Sum:
        """Returns the sum of a committed round: the newest, or one in the journal.

        It is collective.
        """
        first, newest = len(self._names), number == self.version - 1
        kept = (self._received(range(0 if self._site.rank else first)) if newest
                else self.journal.read(number))
        return self._sum(self._notes(kept), kept, newest)

    def own_share(self) -> dict[int, memoryview]:
        """Returns this rank's part of the sum in the inbox, by tensor."""
        return self._received(self._own)

    def sum_of(self, told: dict[str, Note], share: Mapping[int, memoryview]) -> Sum:
        """Builds a Sum from these notes and a copy of own_share()."""
        return self._sum(told, share, False)

    def _sum(self, told: dict[str, Note], kept: Mapping[int, memoryview], newest: bool) -> Sum:
        def chunk(index: int) -> torch.Tensor:
            return torch.frombuffer(kept[self._tensor(index)], dtype=torch.float32)

        def code(index: int, site: str) -> torch.Tensor | None:
            at = self._tensor(index, self._names.index(site))
            data = (self._received(range(at, at + 1)) if newest else kept).get(at)
            return None if data is None else torch.frombuffer(data, dtype=torch.float32)

        return Sum(told, self._inbox if newest else chunk, code, newest)

    def _notes(self, tensors: Mapping[int, memoryview]) -> dict[str, Note]:
        data = b"".join(tensors[i] for i in range(len(self._names)) if i in tensors)
        return {note.fields["site"]: note for note in notes.decode(self._site.broadcast(data))}

    def exchange(self, note: Note, totals: Totals) -> Sum:
        """Exchanges rank 0's note with the other sites. It is collective, and follows a gather."""
        self.give(note, totals)
        return self.take()

    @timing.part("link")
    def give(self, note: Note, totals: Totals, fill: Callable[[], Share] | None = None, *,
             raw: bool = False, coded: bool = False) -> None:
        """Contributes to the open round, as the first half of an exchange.

        A committed round does not call fill().
        """
        assert self._fetch is None
        number = self.round
        if number == self.version:
            self.journal.drop_below(self.needed_from)       # all ranks have the seal by now
            if self.needed_from < number and number - 1 not in self.journal.rounds:
                if fill is None and not self.boxes.is_used:     # a GPU would keep the old pages
                    self._free_outbox()
                with timing.part("seals"):
                    self.journal.write(number - 1, self._received(self._own))
            self._offer = functools.partial(self._contribute, note, totals, raw, coded)
            share = fill() if fill else Share(())
            if not self._offer_once(share):
                self.link.hold_from(self._own.stop)
            self._fetch = lambda: self._await_version(number + 1)
            if note.kind in notes.MERGES:
                self.link_is_free.clear()

    def _await_version(self, version: int) -> int:
        try:
            return self.link.wait(version)
        finally:
            self.link_is_free.set()

    def send_before(self, chunk: int, share: Share) -> None:
        """Lets the link send the chunks before this one, which are written.

        fill() calls it with the share that it will return.
        """
        self.link.hold_from(self._tensor(chunk))
        self._offer_once(share)

    def _offer_once(self, share: Share) -> bool:
        offer, self._offer = self._offer, None
        if offer:
            offer(share)
        return offer is not None

    def _contribute(self, note: Note, totals: Totals, raw: bool, coded: bool, share: Share) -> None:
        number, name = self.round, self._names[self.link.site]
        given = [self._tensor(i, self.link.site if coded else -1) for i in share.chunks]
        used = {tensor: self._elements[tensor] for tensor in given}
        if self._site.rank == 0:
            fields = {**note.fields, **self.own_fields, "site": name}
            used[self.link.site] = self._put(Note(fields, note.data))
        encoded = given if share.is_encoded else ()
        if self._has_quorum:
            # A faulty site that is punctual must not get a sound one left out.
            totals = totals._replace(has_quorum=True, merges=note.kind in notes.MERGES and not (
                note.fields["readers"][0].keys() & {"fault", "grown"}))
            if any("has_grace" in each for each in note.fields.get("readers", ())):
                totals = totals._replace(merges=2)      # a check inside a round; see client/link.h
        waiting(lambda: self.link.give(number, used, totals, raw, encoded))

    def drop_out(self, why: str) -> None:
        """Makes the site miss the open round, and start again without a state. It is collective."""
        self.exchange(Note({"kind": notes.FOLLOW, "enters": False}), Totals(meets=True))
        print(f"viaduct: starts again: {why}", flush=True)
        exit_now(EXIT_AGAIN)

    def fetch_meanwhile(self) -> None:
        """Fetches the sum in a thread, after give().

        The link sends by itself, but fetches only for a thread that waits.
        """
        if self._fetch:
            self._arrival = _in_background(self._fetch)
            self._fetch = self._arrival.result

    def arrives(self, wait_s: float) -> bool:
        """Waits up to `wait_s`, and returns whether take() would return at once.

        Call fetch_meanwhile() first.
        """
        return not (self._arrival and wait([self._arrival], wait_s).not_done)

    def arrived_once(self) -> Callable[[int], int]:
        """Returns the answer of Link.arrived_once at this moment, by chunk."""
        found = self.link.arrived_once()
        return lambda chunk: found[self._tensor(chunk) - self._own.start]

    def early_notes(self) -> bytes:
        """Returns the notes of the open round on rank 0, once they have come.

        The commit may bring others.
        """
        count = len(self._names)
        is_whole = all(self.link.arrived_once()[:count])
        return b"".join(map(self.link.peek, range(count))) if is_whole else b""

    def early_sum(self, told: Sequence[Note]) -> Sum:
        """Returns a Sum that shows the inbox while it fills."""
        return self._sum({note.fields["site"]: note for note in told}, {}, True)

    @timing.part("link")
    def take(self) -> Sum:
        """Waits for the round's sum, as the second half of an exchange. It is collective."""
        number, name = self.round, self._names[self.link.site]
        fetch, self._fetch = self._fetch, None
        if fetch:
            self.version = waiting(fetch)
        result = None if self._missed(number) else self.stored(number)
        if result is None or name not in result.notes:
            print("viaduct: starts again: the other sites went on without this one", flush=True)
            exit_now(EXIT_AGAIN)
        assert result is not None
        self.round += 1
        for listener in self.listeners:
            listener(result.notes)
        return result

    def _free_outbox(self) -> None:
        """Frees the outbox's pages to make room for the journal.

        New pages are slow, so a small outbox stays.
        """
        sizes = {i: data.nbytes for i, data in self._received(self._own).items()}
        if sum(sizes.values()) < LARGE_BYTES:
            return
        for index, size_bytes in sizes.items():
            address = self.link.outbox(index)
            first = address + -address % mmap.PAGESIZE
            length = (address + size_bytes - first) // mmap.PAGESIZE * mmap.PAGESIZE
            if length > 0:
                ctypes.CDLL(None).madvise(ctypes.c_void_p(first), ctypes.c_size_t(length),
                                          mmap.MADV_DONTNEED)

    def _missed(self, number: int) -> bool:
        return number != self.version - 1 and number not in self.journal.rounds

    def _put(self, note: Note) -> int:
        data = notes.encode([note])
        if len(data) > self._note_bytes:
            raise ValueError(f"the values that this site shares in one exchange have {len(data)} "
                             f"bytes; at most {self._note_bytes} are allowed. run.mean and "
                             "run.gather are for small values.")
        ctypes.memmove(self.link.outbox(self.link.site), data, len(data))
        return len(data) // 4
