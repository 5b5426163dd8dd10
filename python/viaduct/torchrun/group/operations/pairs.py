"""Calls between two members: send, recv, and the roll call of monitored_barrier."""
from __future__ import annotations

import itertools
from collections import Counter
from typing import Callable

import torch

from ....common import locks
from ....common.messages.mail import ANYONE
from ..observers import OBSERVERS
from ..running import streams
from ..running.calls import Call, Calls
from ..running.tensors import after_caller, is_flat, is_on_device, plain, read, write
from ..running.work import Threads, Work
from ..timeouts.limits import Limit
from ..transport import order
from ..transport.line import Late, Line
from ..transport.parcels import as_bytes, new_bytes

# A fast sender must not fill the peer's memory. After so much, one send waits for its recv.
AHEAD_BYTES, MESSAGE_BYTES = 16 << 20, 4096


class Pairs:
    def __init__(self, line: Line, calls: Calls) -> None:
        self._line, self._members, self._calls = line, line.members, calls
        self._numbers, self._roll_calls = itertools.count(), itertools.count()
        self._lock = locks.lock()
        self._ahead_bytes: Counter[int] = Counter()     # by peer
        # Only calls with the same direction, peer and tag wait for each other.
        self._queues: dict[tuple[str, int, int], Threads] = {}

    def _is_far(self, peer: int) -> bool:
        return self._members.site_of.get(peer) != self._members.site

    def _start(self, call: Call, peer: int, tag: int, work: Work, job: Callable[[], None]) -> Work:
        tensor, = *call.reads, *call.writes
        if self._is_far(peer):
            for observer in OBSERVERS:
                observer.crosses(self._members.ranks, call.name, tensor.nbytes, None)
        on_device, earlier = after_caller([tensor]), self._calls.before(call)
        if is_on_device(tensor):
            streams.enter(work, object())       # as under NCCL, no other call waits for it

        def in_order() -> None:
            for other in earlier:
                other.settle()
            with on_device:
                job()
        return self.queue(call.name, peer, tag, work, in_order)

    def queue(self, direction: str, peer: int, tag: int, work: Work,
              job: Callable[[], None]) -> Work:
        """Runs a job in a thread, and then ends the work."""
        def run() -> None:
            try:
                job()
            except Exception as error:      # the caller gets it from wait()
                work.finish(error)
            else:
                work.finish()
        with self._lock:
            self._queues = {key: queue for key, queue in self._queues.items() if not queue.drain(0)}
            self._queues.setdefault((direction, peer, tag), Threads(1, idle_s=0)).start(run)
        return work

    def send(self, given: torch.Tensor, to: int, tag: int, limit_s: float) -> Work:
        self._members.check(to, "destination")
        tensor, work = plain(given), Work([given], self._line.with_lag_s(limit_s))
        with self._lock:
            self._ahead_bytes[to] += tensor.nbytes + MESSAGE_BYTES
            waits = self._ahead_bytes[to] > AHEAD_BYTES
            if waits:
                self._ahead_bytes[to] = 0
        subject = f"{'w' if waits else 'p'}{next(self._numbers)}-{tensor.nbytes}"

        def job() -> None:
            stamp = order.stamp() if self._is_far(to) else order.NO_STAMP
            self._line.tell([to], f"t{tag}", stamp + subject.encode())
            self._line.send([to], subject, read([tensor]))
            if waits:
                self._line.hear(to, f"{subject}/taken")
        return self._start(Call("send", reads=[tensor]), to, tag, work, job)

    def receive(self, given: torch.Tensor, sender: int, tag: int, limit_s: float) -> Work:
        if sender != ANYONE:
            self._members.check(sender, "source")
        tensor, work = plain(given), Work([given], self._line.with_lag_s(limit_s))

        def job() -> None:
            work.sender, said = self._line.hear(sender, f"t{tag}")
            token, subject = order.split(said)
            order.follow(token)
            fits = subject.endswith(b"-%d" % tensor.nbytes)     # or the tensor stays as it is
            in_place = fits and tensor.is_cpu and is_flat([tensor])
            data = as_bytes(tensor) if in_place else new_bytes(tensor.nbytes)
            with order.Intake() as intake:
                intake.note(tensor.nbytes if self._is_far(work.sender) else 0)
                size_bytes = self._line.take(work.sender, subject.decode(), limit_s, data)
            if subject.startswith(b"w"):
                self._line.tell([work.sender], f"{subject.decode()}/taken", b"")
            self._line.check_size(work.sender, size_bytes, data)
            write([tensor], data, self._members.describe(work.sender))
        return self._start(Call("recv", writes=[tensor]), sender, tag, work, job)

    def roll_call(self, limit_s: float, names_all: bool, patience_s: float) -> None:
        """Waits for all members. Member 0 names the late ones, in the words that gloo uses."""
        line, own, subject = self._line, self._members.own, f"r{next(self._roll_calls)}"
        limit_s, patience_s = line.with_lag_s(limit_s), line.with_lag_s(patience_s)
        if own:
            line.tell([0], subject, b"")
            try:
                fault = line.hear(0, subject, Limit(max(limit_s, patience_s)))[1].decode()
            except Late as error:
                fault = str(error)
            if fault:
                raise Late(f"Rank {own} successfully reached monitoredBarrier, but received errors "
                           f"while waiting for send/recv from rank 0: {fault}")
            return
        limit, others, late = Limit(limit_s), range(1, len(self._members)), []
        for member in others:
            try:
                line.hear(member, subject, limit)
            except Late:
                late.append(str(member))
        fault = "" if limit_s > 0 else "Rank 0 timed out in monitoredBarrier after 0 ms"
        if late and not fault:
            who = f"Ranks {', '.join(late)}" if names_all else f"Rank {late[0]}"
            fault = f"[Rank 0]: {who} failed to pass monitoredBarrier in {limit_s * 1000:.0f} ms"
        line.tell(others, subject, fault.encode())
        if fault:
            raise Late(fault)

    def awaited_senders(self) -> list[int]:
        """Returns the ranks of the world from which a recv is open."""
        return [self._members.ranks[peer] for (name, peer, _), queue in list(self._queues.items())
                if name == "recv" and peer != ANYONE and not queue.drain(0)]

    def drain(self, limit_s: float | None, *directions: str) -> bool:
        return all(queue.drain(limit_s) for key, queue in list(self._queues.items())
                   if key[0] in directions)
