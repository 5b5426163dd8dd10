"""Asks the other sites about each file that this site reads. It runs in the site's first parent.

The comparison takes a small share of a node's cores, because an epoch must not become slower. The
end of a run waits for each input's first digest, so that a short run cannot escape the comparison.
It waits for only a part of the others, or a trial with a terabyte of data would wait for hours.
"""
from __future__ import annotations

import functools
import itertools
import math
import os
import threading
import time
from collections import deque
from collections.abc import Sequence
from typing import Any, Callable

from ...common.messages.place import Place
from . import differences, trace
from .answers import MISSED, Answers
from .differences import BEFORE_START, INFORMATION, LATER, STOP, WATCH, Difference, Side
from .digests import PIECE_BYTES, WHOLE_BYTES, Digests, last_piece
from .disk import Disk
from .peers import Peers
from .places import IGNORED, INPUT, Roots, above

TURN_S, RETRY_S = 0.2, 2.0
BURST_S, SHARE_OF_CORES = 0.05, 0.003   # the processor time that it takes while the program runs
REST_BYTES_PER_S = 50 << 20     # what it may read of large files, which may lie on a network
BATCH_FILES, PARTS = 1000, 10
FILES_AT_FIRST_STEP = 2000
# The end of a run waits for piece 0 of each input, and until the rest has had this many bytes.
# For large inputs, it waits at least for a share of the start's time.
AWAITED_BYTES, LEAST_BYTES = 1 << 29, 1 << 18
AWAITED_SHARE, AWAITED_MAX_S = 0.01, 60.0
MISSES_MAX, JUDGED_MISSES_MAX = 2000, 8
PINGS = 5

Item = tuple[str, int, str]     # a path, a piece, and the name of its module or none
Batch = list[tuple[Item, str, int]]     # with the digest, and the size of the file


class Comparison:
    def __init__(self, place: Place, disk: Disk, peers: Peers, digests: Digests,
                 roots: dict[int, Roots], tell: Callable[[str, str], None]) -> None:
        """Makes empty queues. roots: of the other sites, by first rank. tell: blocks at a stop."""
        self._place, self._disk, self._peers, self._digests = place, disk, peers, digests
        self._roots, self._tell_run, self._places = roots, tell, disk.places
        self.answers = Answers(disk, peers, digests, self._flush)
        self._lock = threading.Lock()       # of all that follows
        self._first: deque[Item] = deque()
        self._rest: deque[Item] = deque()
        self._of_nodes: dict[int, list[str]] = {}   # by a rank that has read another disk's files
        self._later: dict[Item, float] = {}     # when to ask again
        self._rest_bytes, self._spent_s = 0, 0.0
        self._told: set[str] = set()
        self._has_settled = False   # before that, another site may be about to read a file too
        self._written_elsewhere: set[str] = set()
        self._beside = functools.lru_cache(4096)(
            lambda rank, folder, is_relative: [each[:-1] for each in self._places.at(
                roots[rank], f"{folder}/\0", is_relative)])

    def _name(self, rank: int) -> str:
        return self._place.sites[self._place.site_of(rank)].name

    def _flush(self) -> None:
        self._peers.call_all(self._place.ranks_of(self._place.site), "pump")

    def _tell(self, kind: str, text: str) -> None:
        if kind not in self._told:
            self._told.add(kind)
            self._tell_run(kind, text)

    def _at(self, rank: int, path: str) -> list[str]:
        is_relative = path not in self._disk.absolute
        if self._places.is_root(path):
            return self._places.at(self._roots[rank], path, is_relative)
        folder, _, name = path.rpartition("/")
        return [each and each + name for each in self._beside(rank, folder, is_relative)]

    # ---- files that another site writes ----
    def _announce_writes(self) -> None:
        self._disk.confirm_writes()
        news = self._disk.new_writes
        while paths := [news.popleft() for _ in range(min(len(news), BATCH_FILES))]:
            for rank, roots in self._roots.items():
                self._peers.send([rank], "written", [
                    each for path in paths if self._places.kind(path) == INPUT
                    for each in {*self._places.at(roots, path, False),
                                 *self._places.at(roots, path, True)} if each])

    def _watch(self, path: str) -> None:
        """Compares that file again at each further read."""
        watched = self._disk.watched
        if not (path in watched or path in self._disk.writes) and len(watched) < trace.WATCHED_MAX:
            watched.add(path)
            self._peers.send(self._place.ranks_of(self._place.site), "watch", [path])

    def _take_news(self) -> None:
        self._announce_writes()
        while self._disk.written_elsewhere:
            self._written_elsewhere.add(path := self._disk.written_elsewhere.popleft())
            if path in self._disk.reads:
                self._watch(path)
                self._first.append((path, 0, ""))

    # ---- reads ----
    def take_modules(self, modules: dict[str, str]) -> None:
        """Queues modules with their names, which alone identify them at another site."""
        self._disk.modules.update(modules)
        for name, path in modules.items():
            self._disk.reads.setdefault(path, self._disk.began_ns)
            self._first.append((path, 0, name))

    def _sort_reads(self) -> None:
        news = self._disk.new_reads
        for _ in range(min(len(news), BATCH_FILES)):
            path, rank, stamp, is_new = news.popleft()
            if (kind := self._places.kind(path)) == IGNORED:
                continue
            if stamp and rank != self._place.rank and stamp != trace.stamp_of(path):
                self._of_nodes.setdefault(rank, []).append(path)
                if not is_new:
                    continue
            if is_shared := path in self._written_elsewhere:
                self._watch(path)
            may_stop = kind == INPUT and (self._place.site or is_shared
                                          or self._disk.changed_ns(path))
            (self._first if may_stop else self._rest).append((path, 0, ""))

    def _compare_nodes(self) -> None:
        """Compares other nodes' own copies with this node's disk, which stands for the site."""
        while self._of_nodes:
            rank, paths = self._of_nodes.popitem()
            digests = [(path, digest) for path in paths if self._places.kind(path) == INPUT
                       and self._disk.source(path) == path
                       and (digest := self._digests.of_file(path, 0)[0])]
            if unequal := self._peers.call(rank, "unequal", digests) if digests else ():
                self._flush()
            for side, _ in map(self._disk.side, unequal):
                if side.kind == INPUT and not (side.written_ns or side.is_edited):
                    self._tell(STOP, differences.of_nodes(self._name(rank), side.shown,
                                                          [self._place.rank, rank]))

    def _clock_ahead_ns(self, rank: int) -> int:
        """Returns by how much that rank's clock is ahead, to within the link's delay."""
        def ping() -> tuple[int, int]:
            sent_ns, there_ns, back_ns = (
                time.time_ns(), self._peers.call(rank, "clock"), time.time_ns())
            return back_ns - sent_ns, there_ns - (sent_ns + back_ns) // 2
        return min(ping() for _ in range(PINGS))[1]

    def _judge(self, rank: int, differing: Sequence[tuple[Item, Side]], are_made: bool) -> None:
        self._flush()
        is_written = any(side.written_ns > BEFORE_START or side.replaced_ns
                         for _, side in differing)
        ahead_ns = self._clock_ahead_ns(rank) if is_written else 0
        order = 1 if self._place.rank < rank else -1
        names = [self._name(self._place.rank), self._name(rank)][::order]
        found: dict[str, list[Difference]] = {STOP: [], INFORMATION: []}
        for item, other in differing:
            if other.written_ns > BEFORE_START:
                other = other._replace(written_ns=other.written_ns - ahead_ns)
            if other.replaced_ns:
                other = other._replace(replaced_ns=other.replaced_ns - ahead_ns)
            path = item[0]
            own = self.answers.side(path) if are_made else self._disk.side(path)[0]
            if item[2] and own.kind != IGNORED:     # the user's modules count also below /tmp
                own, other = own._replace(kind=INPUT), other._replace(kind=INPUT)
            verdict = differences.of_made(own, other) if are_made else differences.of_read(
                own, other, self._disk.reads[path], not self._place.site)
            if verdict and are_made:
                self._disk.forget(path)
            if verdict == WATCH:
                self._watch(path)
            elif verdict == LATER or (verdict == INFORMATION and not self._has_settled
                                      and own.kind == other.kind == INPUT):
                self._later[item] = time.monotonic() + RETRY_S
            elif verdict:
                found[verdict].append(Difference(names, [own, other][::order]))
        if found[STOP]:
            self._tell(differences.STOP, differences.of_inputs(found[STOP]))
        if found[INFORMATION]:
            self._tell(differences.INFORMATION, differences.of_others(found[INFORMATION]))

    def _digest(self, queue: deque[Item], are_made: bool) -> tuple[Batch, int]:
        """Hashes a part of a batch from that queue, and returns it with its cost in bytes."""
        batch, cost_bytes = Batch(), 0
        for _ in range(min(len(queue), BATCH_FILES // PARTS)):
            path, piece, _ = item = queue.popleft()
            write = self._disk.writes.get(path)
            if STOP in self._told or (write and write.is_sure and not are_made):
                continue
            digest, size_bytes = self._digests.of_file(self._disk.source(path), piece)
            cost_bytes += max(min(size_bytes, PIECE_BYTES if piece else WHOLE_BYTES), LEAST_BYTES)
            if digest:
                batch.append((item, digest, size_bytes))
            if piece:
                break
        return batch, cost_bytes

    def _compare(self, queue: deque[Item], are_made: bool = False) -> int:
        """Compares a batch from that queue, and returns its cost in bytes.

        The other sites check one part while this site reads the next.
        are_made: this site has written these files.
        """
        asked: list[tuple[Batch, dict[int, Callable[[], list[Any]]]]] = []
        cost_bytes = 0
        room_bytes = PIECE_BYTES if queue is self._rest else BATCH_FILES * LEAST_BYTES
        while queue and len(asked) < PARTS and cost_bytes < room_bytes:
            batch, part_bytes = self._digest(queue, are_made)
            cost_bytes += part_bytes
            asked.append((batch, {rank: self._peers.start([rank], "check", [
                (self._at(rank, path), module, piece, digest)
                for (path, piece, module), digest, _ in batch]) for rank in self._roots if batch}))
        for batch, results in asked:
            equal: set[int] = set()     # some site has an equal piece, so the next one counts
            for rank, result in results.items():
                ((lacks, sides),) = result()
                equal |= set(range(len(batch))).difference(lacks, (at for at, _ in sides))
                if sides:
                    self._judge(rank, [(batch[at][0], Side(*side)) for at, side in sides], are_made)
            for (path, piece, module), _, size_bytes in map(batch.__getitem__, equal):
                if piece < last_piece(size_bytes) and not are_made:
                    at = 0 if self._places.kind(path) == INPUT else len(self._rest)
                    self._rest.insert(at, (path, piece + 1, module))
        return cost_bytes

    def _turn(self, takes_rest: bool, now_s: float) -> bool:
        """Compares the next batch, and returns whether there was work."""
        with self._lock:
            began_s = time.thread_time()
            self._take_news()
            for item in [item for item, due_s in self._later.items() if due_s < now_s]:
                del self._later[item]
                self._first.append(item)
            has_work = bool(self._disk.new_reads or self._first or (takes_rest and self._rest))
            self._sort_reads()
            self._compare_nodes()
            if self._first:
                self._compare(self._first)
            elif takes_rest and not self._disk.new_reads:
                self._rest_bytes += self._compare(self._rest)
            self._spent_s += time.thread_time() - began_s
            return has_work

    def run(self) -> None:
        share = SHARE_OF_CORES * len(os.sched_getaffinity(0))
        credit_s, balance_s, rest_due_s = BURST_S, share * time.monotonic(), 0.0
        while True:
            before_s = balance_s
            balance_s = share * time.monotonic() - self._spent_s - self.answers.spent_s
            # The work for a first step must not switch the comparison off for long.
            credit_s = min(max(credit_s + balance_s - before_s, -BURST_S), BURST_S)
            takes_rest, before_bytes = time.monotonic() >= rest_due_s, self._rest_bytes
            if credit_s < 0 or not self._turn(takes_rest, time.monotonic()):
                time.sleep(TURN_S)
            if takes_rest:
                rest_due_s = time.monotonic() + (self._rest_bytes - before_bytes) / REST_BYTES_PER_S

    # ---- paths that this site has missed ----
    def _owners(self) -> list[tuple[str, int, Side]]:
        """Returns the paths that are still missing and that another site has, the newest first."""
        misses = self._disk.misses.copy()
        paths = list(itertools.islice(
            (path for path in sorted(misses, key=misses.__getitem__, reverse=True)
             if self._places.kind(path) != IGNORED and not self._disk.exists(path)), MISSES_MAX))
        found = [(at, rank, Side(*side)) for rank in (self._roots if paths else ())
                 for at, side in self._peers.call(rank, "check", [
                     (self._at(rank, path), "", 0, MISSED) for path in paths])[1]]
        return [(paths[at], rank, side) for at, rank, side in sorted(found)
                # It may have come meanwhile, or the program may have deleted its own file.
                if not (self._disk.exists(paths[at]) or self._disk.write_of(paths[at], 0))]

    def in_vain(self) -> list[tuple[str, str, str]]:
        """Returns the misses that another site has, for differences.likely_cause()."""
        self._flush()
        return [(self._name(self._place.rank), side.shown, self._name(rank))
                for _, rank, side in self._owners()]

    def _may_make(self, missed: str) -> bool:
        folder = missed.rpartition("/")[0]
        return any(path.startswith(f"{folder}/") for path in list(self._disk.writes))

    def _has_other_way(self, missed: str, rank: int) -> bool:
        """Tells whether the program has read another file in its place.

        That is a file of the same name, or one beside it that only this site has, such as a shard.
        """
        folder, _, name = missed.rpartition("/")
        reads = list(self._disk.reads)
        if any(path.endswith(f"/{name}") for path in reads):
            return True
        beside = [path for path in reads if path.rpartition("/")[0] == folder][:BATCH_FILES]
        return bool(self._peers.call(rank, "check", [
            (self._at(rank, path), "", 0, MISSED) for path in beside])[0])

    def compare_misses(self, is_first_step: bool) -> None:
        with self._lock:
            for path, rank, other in [each for each in self._owners()
                                      if each[2].has_read][:JUDGED_MISSES_MAX]:
                kind = differences.of_miss(self._places.true_kind(path), other,
                                           is_first_step and not self._may_make(path),
                                           path in self._disk.failed_opens)
                if kind and not self._has_other_way(path, rank):
                    self._tell(kind, differences.of_missing(
                        self._name(self._place.rank), other.shown, self._name(rank)))

    def compare_made(self) -> None:
        """Compares what the program has made, at the first step. Later writes are outputs."""
        with self._lock:
            writes = self._disk.writes
            paths = (path for path in list(self._disk.reads if writes else ())
                     if self._places.kind(path) == INPUT
                     and any(each in writes for each in above(path)))
            made = deque((path, 0, "") for path in itertools.islice(paths, FILES_AT_FIRST_STEP))
            while made:
                self._compare(made, are_made=True)

    # ---- waits ----
    def gather(self) -> None:
        """Collects the records and announces the writes. All sites do so before any settles."""
        self._flush()
        with self._lock:
            self._announce_writes()

    def settle(self, is_end: bool) -> None:
        """Compares the reads so far. It never returns after a stop."""
        took_s = (time.time_ns() - self._disk.began_ns) / 1e9
        until_s = time.monotonic() + min(AWAITED_SHARE * took_s, AWAITED_MAX_S)
        with self._lock:
            self._has_settled = True
            self._take_news()
        self._flush()
        turns = itertools.count() if is_end else range(FILES_AT_FIRST_STEP // BATCH_FILES)
        for turn in turns:
            if not self._turn(is_end and self._rest_bytes < AWAITED_BYTES,
                              0 if turn else math.inf):
                break
        if is_end:
            self.compare_misses(is_first_step=False)
            self._finish_large_inputs(until_s)

    def _finish_large_inputs(self, until_s: float) -> None:
        def large() -> list[str]:
            with self._lock:
                return [path for path, piece, _ in itertools.islice(self._rest, 1)
                        if piece and self._places.kind(path) == INPUT]

        while (left := large()) and time.monotonic() < until_s:
            self._turn(True, 0)
        if left and self._place.site:
            self._tell(INFORMATION, differences.of_samples(self._places.shown(left[0])))
