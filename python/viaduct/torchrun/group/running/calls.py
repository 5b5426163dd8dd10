"""Numbers the open calls of one group, runs them in threads, and decides which waits for which."""
from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any, Callable, NamedTuple, TypeVar

import torch
import torch.distributed as dist

from ....common import locks
from ....common.messages.mail import URGENT_BYTES_MAX, WorldLost
from ...step_times import link_clock
from ..observers import Vote
from ..timeouts.limits import local_steps
from ..transport.between import ENCLOSED_BYTES_MAX, Between
from ..transport.inside import Inside
from ..transport.line import Line
from . import callbacks, streams
from .tensors import Span, after_caller, is_on_device, overlap, spans
from .work import Threads, Work

# Enough of DDP's buckets must be under way to fill a fast link for a round trip.
SMALL_AT_ONCE, LARGE_AT_ONCE, HUGE_AT_ONCE = 16, 16, 4
LARGE_BYTES_MAX = 80 << 20
TAGS = 2**30 - 1    # of gloo's messages: so many for counted calls, and as many for callbacks
REGION_BYTES, REGIONS_MAX, WIDE = 1 << 15, 128, -1
T = TypeVar("T")


def _raise(said: str) -> None:
    """Raises the error of another member, if it has reported one."""
    kind, _, fault = said.partition(" ")
    if kind:
        raise (WorldLost if kind == WorldLost.__name__ else RuntimeError)(fault)


def _covered_bytes(covered: Sequence[Span]) -> int:
    size_bytes = 0
    for low, high in covered:
        size_bytes += high - low
    return size_bytes


def _regions(covered: Sequence[Span]) -> set[int]:
    """Numbers the parts of the memory that these spans touch. WIDE stands for too many."""
    if _covered_bytes(covered) > REGIONS_MAX * REGION_BYTES:
        return {WIDE}
    return {region for low, high in covered
            for region in range(low // REGION_BYTES, (high - 1) // REGION_BYTES + 1)}


class Turn(NamedTuple):
    """Serves a call in its thread, once all members at this site have made it."""

    inside: Inside
    between: Between

    def at_first(self, job: Callable[[], T], elsewhere: T) -> T:
        """Runs a job at the site's first member, while the others wait. They get its error too."""
        if not self.inside.is_first:
            _raise(self.inside.announce(""))
            return elsewhere
        try:
            result = job()
        except Exception as error:
            self.inside.announce(f"{type(error).__name__} {error}")
            raise
        self.inside.announce("")
        return result

    def at_each(self, job: Callable[[], object]) -> None:
        """Runs a job at each member here, and waits for all. An error of one reaches the others."""
        try:
            job()
        except Exception as error:
            self.inside.announce(self.inside.report(f"{type(error).__name__} {error}"))
            raise
        _raise(self.inside.announce(self.inside.report("")))


class Call(NamedTuple):
    name: str       # with all that the members must agree on
    reads: Sequence[torch.Tensor] = ()
    writes: Sequence[torch.Tensor] = ()
    crosses: bool = True
    fence: bool = False     # it follows all earlier calls
    vote: Vote | None = None


class Calls:
    def __init__(self, line: Line, gloo: Any) -> None:
        """Prepares the threads for a group's calls.

        gloo: the group of the members at this site; None if there is only one member.
        """
        self._line, self._gloo = line, gloo
        self._small, self._large = Threads(SMALL_AT_ONCE), Threads(LARGE_AT_ONCE)
        self._huge = Threads(HUGE_AT_ONCE)
        self._called_back = Threads(sys.maxsize)        # ranks start these in different orders
        self._lock = locks.lock()
        self._begun = self._crossed = 0
        self._open: dict[Work, tuple[list[Span], list[Span]]] = {}
        # A program may open a call for each of its tensors, so no call may look at all others.
        self._by_region: dict[int, set[Work]] = {}

    def before(self, call: Call) -> list[Work]:
        """Returns the open calls that this one must follow, as they use its memory.

        A fence follows all of them. Programs for NCCL rely on their order.
        """
        if not self._open:
            return []
        reads, writes = spans(call.reads), spans(call.writes)
        regions = _regions(reads + writes)
        with self._lock:
            near = self._open if call.fence or WIDE in regions else {
                work: self._open[work] for region in (*regions, WIDE)
                for work in self._by_region.get(region, ())}
            return [work for work, (read, written) in near.items()
                    if call.fence or overlap(written, reads + writes) or overlap(read, writes)]

    def begun(self) -> list[tuple[str, Sequence[int], int, bool]]:
        """Counts the calls of all members, and those of the members at this site.

        Each count comes with a name, their ranks of the world, and whether a call is open.
        """
        members, is_open = self._line.members, bool(self._open)
        here = [members.ranks[member] for member in members.here]
        return [(members.key, members.ranks, self._crossed, is_open),
                (f"{members.key}/{members.site}", here, self._begun, is_open)]

    def is_in_callback(self) -> bool:
        origin = callbacks.running()
        return origin is not None and origin.group is self

    def _count(self, call: Call, size_bytes: int) -> tuple[int, int, Threads]:
        """Gives a call its number between the sites, its tag inside this one, and its threads."""
        if (origin := callbacks.running()) and origin.group is self:
            number = origin.next_number()
            return number, TAGS + number % TAGS, self._called_back
        tag = self._begun
        self._begun += 1
        self._crossed += call.crosses
        return (self._crossed if call.crosses else -tag, tag % TAGS,
                self._small if size_bytes <= URGENT_BYTES_MAX else
                self._large if size_bytes <= LARGE_BYTES_MAX else self._huge)

    def start(self, call: Call, work: Work, limit_s: float, job: Callable[[Turn], object]) -> Work:
        on_device = after_caller([*call.reads, *call.writes])
        reads = spans(call.reads)
        writes = reads if call.writes is call.reads else spans(call.writes)
        size_bytes = max(_covered_bytes(reads), _covered_bytes(writes))
        steps, regions = local_steps.made, _regions(reads if writes is reads else reads + writes)
        if call.vote:
            call.vote.settle = work.settle

        def run() -> None:
            failure: BaseException | None = None
            try:
                for other in earlier:
                    other.settle()
                # First, because NCCL hangs in calls that do not match.
                is_voting = self._agree(call, turn, size_bytes)
                with on_device, torch.set_grad_enabled(False), turn.between.intake:
                    job(turn)
                if call.vote and is_voting:
                    call.vote.is_unanimous = bool(
                        turn.inside.announce(turn.at_first(turn.between.common_word, "")))
                if call.crosses:
                    self._line.met_at = max(self._line.met_at, steps)
            except WorldLost as error:
                failure = error
            except Exception as error:      # the caller gets it from wait()
                failure = dist.DistBackendError(f"viaduct: {call.name.split()[0]} has failed: "
                                                f"{str(error).removeprefix('viaduct: ')}")
                failure.__cause__ = None if isinstance(error, RuntimeError) else error
            with self._lock:
                del self._open[work]
                for region in regions:
                    self._by_region[region].remove(work)
                    if not self._by_region[region]:
                        del self._by_region[region]
            work.finish(failure)

        with self._lock:
            number, tag, threads = self._count(call, size_bytes)
            turn = Turn(Inside(self._gloo, self._line.members, tag, limit_s),
                        Between(self._line, number, call.name, self._line.with_lag_s(limit_s)))
            earlier = self.before(call)
            self._open[work] = reads, writes
            for region in regions:
                self._by_region.setdefault(region, set()).add(work)
            work.origin = callbacks.Origin(self, number)
            if any(map(is_on_device, [*call.reads[:1], *call.writes[:1]])):
                streams.enter(work, self)
            if link_clock.is_aside:     # it stays open for many steps, whose sums need the threads
                self._called_back.start(link_clock.aside()(run))
            else:
                threads.start(run)
        return work

    @staticmethod
    def _agree(call: Call, turn: Turn, size_bytes: int) -> bool:
        """Compares the members' calls, and returns whether all here have given the same vote."""
        fault, word = turn.inside.agree(call.name, call.vote.word if call.vote else "")
        if call.crosses and turn.inside.is_first:
            turn.between.begin(fault, size_bytes <= ENCLOSED_BYTES_MAX, word)
        if fault:
            raise RuntimeError(fault)
        return bool(word)

    def drain(self, limit_s: float | None) -> bool:
        return all(each.drain(limit_s)
                   for each in (self._small, self._large, self._huge, self._called_back))
