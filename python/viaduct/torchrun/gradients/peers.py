"""Gets the open changes of the other sites without their programs, which may do anything meanwhile.

The first replica at each site answers in a thread, once it has made the step that was asked for.
A request is [round, position] as JSON. An answer is a line of JSON, [round, position, {name:
bytes}], and those bytes, in as many messages as they need and an empty one. A message with the
site's stamp leads them. An answer goes to all replicas of a site.

With overlap, a site may be one round ahead of the rank that asks. It then answers with its whole
change of that rank's round. A site that has ended may be one round behind, so its last answer is
an empty change of its next round.
"""
from __future__ import annotations

import contextlib
import itertools
import json
import math
import threading
from collections.abc import Iterable, Iterator
from typing import Callable, NamedTuple

import torch

from ...common import locks
from ...common.messages.mail import ANYONE, BODY_BYTES_MAX, Mail, WorldLost
from .. import channel
from ..group.timeouts.limits import Limit
from ..group.transport import order
from .replicas import Replicas
from .site_waits import SiteWaits

POLL_S = 5.0
SKIPPED_AFTER_S = 10.0      # a step that has not begun so long after its sum was skipped


class Position(NamedTuple):
    """Says how far a model's training is at one site."""

    sums: float = 0
    steps: float = 0    # of optimizers since that sum; infinite if no more will come


END = Position(math.inf, math.inf)
Codes = dict[str, torch.Tensor]


def _pieces(data: torch.Tensor) -> Iterator[memoryview]:
    for at in range(0, data.numel(), BODY_BYTES_MAX):
        piece = data[at:at + BODY_BYTES_MAX]
        body = bytearray(piece.numel())
        torch.frombuffer(body, dtype=torch.uint8).copy_(piece)
        yield memoryview(body)


class Peers:
    """Exchanges the open changes of one model with the other sites.

    `encode` gives this site's change in a round. Hold `lock` to alter what it reads.
    """

    def __init__(self, mail: Mail, name: str, replicas: Replicas,
                 encode: Callable[[int], Codes]) -> None:
        self._mail, self._replicas, self._encode = mail, replicas, encode
        self._requests, self._answers = f"outer/{name}/?".encode(), f"outer/{name}/!".encode()
        self._others = [site for site in replicas.sites if site != replicas.place.site]
        self.lock = locks.condition()
        self.position = Position()
        self.round = 0
        self._unmerged = 0      # the oldest such round
        self.is_stepping = False
        self.further_sums = 0   # of buckets or layers, after the first of their backward pass
        self._sending = locks.lock()
        self._sent: dict[tuple[int, int], Position] = {}    # by round and site, as is _received
        self._arrived = locks.condition()
        self._received: dict[tuple[int, int], tuple[Position, Codes]] = {}
        self._errors: dict[int, Exception] = {}
        self._is_closed = False
        for site in self._others:
            threading.Thread(target=self._receive, args=(site,), daemon=True).start()
        if replicas.leads:
            threading.Thread(target=self._serve, daemon=True).start()

    def advance(self, position: Position) -> None:
        with self.lock:
            self.position, self.is_stepping = position, False
            self.lock.notify_all()

    def fetch(self, number: int, wanted: Position) -> dict[int, Codes]:
        """Returns each other site's change in the round of this number, at that position or later.

        It sends its own change too, before it trains on. So sites that all ask get the same.
        """
        def lacking() -> list[int]:
            return [site for site in self._others if (number, site) not in self._received
                    or self._received[number, site][0] < wanted]

        for site in lacking():
            with contextlib.suppress(WorldLost):    # it may have ended, and sent all before
                self._mail.send(self._replicas.sites[site][:1], self._requests,
                                json.dumps([number, wanted]).encode(), urgent=True)
        if self._replicas.leads:
            with contextlib.suppress(WorldLost):
                self._answer(self._others, number, wanted)
        with self._arrived:
            self._arrived.wait_for(lambda: all(site in self._errors for site in lacking()))
            for site in lacking():
                raise WorldLost(f"viaduct: site {self._replicas.place.sites[site].name} is gone, "
                                "and its last local steps with it") from self._errors[site]
            return {site: self._received[number, site][1] for site in self._others}

    def forget(self) -> None:
        """Drops the answers for earlier rounds, which a merge has outdated."""
        with self.lock, self._arrived:
            self._unmerged = self.round
            self._received = {key: answer for key, answer in self._received.items()
                              if key[0] >= self.round and not self._is_closed}

    def close(self, first_round: int) -> None:
        """Sends the changes from that round on unasked: others may save after this process ends."""
        last = self.position
        self.advance(END)
        if self._replicas.leads:
            with contextlib.suppress(WorldLost):
                for number in range(first_round, self.round + 1):
                    self._answer(self._others, number, END, last)
                with self._sending:
                    self._send(self._others, self.round + 1, END, {})
        self._is_closed = True
        self.forget()

    def _serve(self) -> None:
        try:
            while not self._is_closed:
                if found := self._mail.take(ANYONE, self._requests, POLL_S):
                    number, position = json.loads(found[1])
                    wanted = Position(*position)
                    self._reach(wanted)
                    self._answer([self._replicas.place.site_of(found[0])], number, wanted)
        except WorldLost:
            pass
        except Exception as error:      # the rank that saves would wait for ever
            channel.fail(f"this site cannot send its local steps for a save: {error}")

    def _reach(self, wanted: Position) -> None:
        with self.lock:
            while self.position < wanted:
                further_sums = self.further_sums
                # Each of two sites may wait for a step that the other has skipped.
                limit = Limit(SKIPPED_AFTER_S, ignores=(SiteWaits,))
                moved = (limit.wait(self._wait_for_move(self.position))
                         or self.further_sums != further_sums)
                if not moved and self.position.sums == wanted.sums and not self.is_stepping:
                    return

    def _wait_for_move(self, position: Position) -> Callable[[float | None], bool]:
        return lambda left_s: self.lock.wait_for(lambda: self.position != position, left_s)

    def _answer(self, sites: Iterable[int], number: int, wanted: Position,
                same: Position = END) -> None:
        """Sends a round's change to those of these sites that lack it at the wanted position.

        same: a site that has this position needs only the new label.
        """
        with self._sending:
            self._sent = {key: at for key, at in self._sent.items() if key[0] >= self._unmerged}
            sent = {site: self._sent.get((number, site), Position()) for site in sites}
            sites = [site for site in sent if sent[site] < wanted]
            behind = [site for site in sites if sent[site] < same]
            with self.lock:
                if not self._unmerged <= number <= self.round:      # nobody waits for it any more
                    return
                position, codes = max(self.position, wanted), self._encode(number) if behind else {}
            self._send(behind, number, position, codes)
            self._send([site for site in sites if site not in behind], number, position, {})

    def _send(self, sites: list[int], number: int, position: Position, codes: Codes) -> None:
        if not sites:
            return
        to = [rank for site in sites for rank in self._replicas.sites[site]]
        sizes = {name: code.numel() for name, code in codes.items()}
        head = json.dumps([number, position, sizes]) + "\n"
        self._mail.send(to, self._answers, order.stamp())
        for data in (torch.frombuffer(bytearray(head.encode()), dtype=torch.uint8),
                     *codes.values()):
            for piece in _pieces(data):
                self._mail.send(to, self._answers, piece)
        self._mail.send(to, self._answers, b"")
        self._sent.update({(number, site): position for site in sites})

    def _messages(self, site: int) -> Iterator[bytearray]:
        while True:
            found = self._mail.take(self._replicas.sites[site][0], self._answers, POLL_S)
            if self._is_closed:     # a thread that is inside torch at the exit would abort
                if not found:
                    return
            elif found:
                yield found[1]

    def _receive(self, site: int) -> None:
        messages = self._messages(site)
        try:
            for stamp in messages:
                order.follow(order.split(stamp)[0])
                answer = bytearray()
                with order.Intake() as intake:
                    for piece in itertools.takewhile(len, messages):
                        answer += piece
                        intake.note(len(answer))
                if not self._is_closed:
                    self._keep(site, answer)
        except Exception as error:
            with self._arrived:
                self._errors[site] = error
                self._arrived.notify_all()

    def _keep(self, site: int, answer: bytearray) -> None:
        begin = answer.index(b"\n") + 1
        number, position, sizes = json.loads(answer[:begin])
        key = number, site
        with self._arrived:
            if self._is_closed:
                return
            if sizes:
                parts = torch.frombuffer(answer, dtype=torch.uint8)[begin:].split([*sizes.values()])
                codes = dict(zip(sizes, parts))
            else:
                codes = self._received[key][1] if key in self._received else {}
            self._received[key] = Position(*position), codes
            self._arrived.notify_all()
