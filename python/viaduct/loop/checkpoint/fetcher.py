"""Brings a checkpoint from another site, beside the rounds and over many connections.

The first ranks of the two sites talk through the relay of the parameter servers. A site asks in its
notes, for as long as it wants the answer. So a broken transfer needs only a new ticket.
It goes on where it broke, if the donor still has those files. common/chunks.py moves the bytes.

The relay already reaches sites that nobody can dial, and checks their certificates. A store is only
the second choice, because the same upload must end before the download begins.
"""
from __future__ import annotations

import collections
import contextlib
import json
import secrets
import threading
import time
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from ...common.checkpoint.labels import Key, Label
from ...common.chunks import Pull, Stream, Window
from ...common.native.link import Link
from ...common.settings import Settings
from ...common.size_text import size_text
from ...errors import ViaductError
from ..sync.notes import Note
from . import transfer
from .records import Ask
from .restart_policy import key_of
from .storage import Checkpoints

if TYPE_CHECKING:
    from ...common.messages.post import Post

CONNECTIONS = 4         # to each server
POLL_S, ESTIMATE_S, RETRY_S = 0.2, 10.0, 10.0
DONOR, RECEIVER = 0, 1
NAMED_FAILURE = 5       # of those in a row; a restart of a server or a site causes fewer
_failures: collections.Counter[str] = collections.Counter()     # by receiver


class _Broken(Exception):
    """Another attempt may work."""


class _Lines:
    """One end of a transfer."""

    def __init__(self, end: int, stop: threading.Event) -> None:
        self._other, self._stop = 1 - end, stop
        self.posts: list[Post] = []

    def send(self, subject: str, index: int, body: bytes) -> None:
        self.posts[index % CONNECTIONS].send([self._other], f"{subject}{index}".encode(), body)

    def take(self, subject: str, index: int) -> bytes:
        post = self.posts[index % CONNECTIONS]
        while not self._stop.is_set():
            if found := post.take(self._other, f"{subject}{index}".encode(), POLL_S):
                return bytes(found[1])
        raise _Broken


@contextlib.contextmanager
def _connected(link: Link, settings: Settings, ask: Ask, receiver: str,
               stop: threading.Event) -> Iterator[_Lines]:
    from ...common.messages import mail, place, post  # most processes fetch nothing
    end = RECEIVER if receiver == settings.site else DONOR
    told = json.loads(link.servers())
    told["servers"] = [each for each in told["servers"] if each["slot"] in ask["servers"]]
    if not told["servers"]:
        raise _Broken
    sites = tuple(place.Site(name, settings.sites.index(name), 1)
                  for name in (ask["donor"], receiver))
    here = place.Place(ask["ticket"], sites, end, "", 0, json.dumps(told))
    lines = _Lines(end, stop)
    try:
        lines.posts.extend(post.Post(here, channel) for channel in range(CONNECTIONS))
        yield lines
        del _failures[receiver]
    except mail.WorldLost as why:
        print(f"viaduct: a checkpoint did not reach site {receiver}: {why}", flush=True)
        _failures[receiver] += 1
        if _failures[receiver] == NAMED_FAILURE:
            link.notice("state_not_sent", ask["since"][2], (
                f"the checkpoint of site {ask['donor']} has not reached site {receiver} in "
                f"{NAMED_FAILURE} attempts, and they try again: {why}"))
        raise _Broken from None
    finally:
        for each in lines.posts:
            with contextlib.suppress(mail.WorldLost):
                each.close()


class Fetch:
    """One attempt, in a thread of rank 0. The checkpoint becomes one of this site."""

    def __init__(self, link: Link, settings: Settings, checkpoints: Checkpoints, donor: str, *,
                 since: Key, step: int | None, only_own: bool = False) -> None:
        """Of the donor's newest checkpoint from `since` on. step: only one of that step."""
        self._link, self._settings, self._checkpoints = link, settings, checkpoints
        self.ask: Ask = {
            "donor": donor, "ticket": secrets.randbits(63), "since": since, "step": step,
            "servers": [each["slot"] for each in json.loads(link.servers())["servers"]
                        if each["public"] and each["address"]]}
        if only_own:
            self.ask["own"] = True
        if part := checkpoints.unfinished:
            self.ask["has"] = key_of(part.label), part.mark, part.offset
        self._label: Label | None = None
        self._error: Exception | None = None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._work, name="viaduct-fetcher", daemon=True)
        self._thread.start()

    @property
    def is_broken(self) -> bool:
        return not (self._thread.is_alive() or self._label or self._error)

    def result(self, wait_s: float = 0) -> Label | None:
        """None: not yet, or never. Raises if the checkpoint is refused."""
        self._thread.join(wait_s)
        if self._error:
            raise self._error
        return self._label

    def cancel(self) -> None:
        self._stop.set()
        self._thread.join()

    def _work(self) -> None:
        try:
            with _connected(self._link, self._settings, self.ask, self._settings.site,
                            self._stop) as lines:
                self._receive(lines)
        except _Broken:
            self._stop.wait(POLL_S)
        except Exception as why:
            self._error = why

    def _receive(self, lines: _Lines) -> None:
        lines.send("ready", 0, b"1")
        label, total, mark = read_head(lines.take("head", 0), self.ask)
        offset = first = _first_byte(self.ask, mark)
        # The others train on meanwhile, so a window that yielded to them might never catch up.
        pull = Pull(max(total - first, 0), Window(stays_open=True),
                    lambda index, size: lines.send("ask", index, size.to_bytes(4, "little")),
                    lambda index: lines.take("piece", index))
        began_s, has_told = time.monotonic(), False
        while not pull.is_done:
            pull.ask()
            piece = pull.take()
            if self._checkpoints.receive(label, offset, piece, total, mark):
                self._link.saved(label["step"], False)
                self._label = label
            offset = total - pull.unasked_bytes - pull.open_bytes
            if not has_told and (passed_s := time.monotonic() - began_s) > ESTIMATE_S:
                has_told, rate = True, (offset - first) / passed_s
                self._link.notice("state_on_its_way", label["step"], (
                    f"site {self._settings.site} fetches {size_text(total)} from site "
                    f"{self.ask['donor']} at {rate * 8e-6:.0f} Mbit/s. That takes about "
                    f"{max((total - first) / rate / 60, 1):.0f} min"))


def read_head(data: bytes, ask: Ask) -> tuple[Label, int, str]:
    """The label, bytes and mark of the checkpoint that follows. The relay limits `data`."""
    with contextlib.suppress(ValueError, LookupError, TypeError, RecursionError):
        head = json.loads(data)
        label, total = head["label"], head["total"]
        if all(type(n) is int for n in (total, *key_of(label))) and total > 0 and _fits(label, ask):
            return label, total, str(head.get("mark", ""))[:64]
    raise ViaductError(f"site {ask['donor']} does not send the checkpoint that was asked for")


def _first_byte(ask: Ask, mark: str) -> int:
    return ask["has"][2] if mark and "has" in ask and ask["has"][1] == mark else 0


def _fits(label: Label, ask: Ask) -> bool:
    return (label["generation"] == ask["since"][0] and key_of(label) >= tuple(ask["since"])
            and ask["step"] in (None, label["step"])
            and ("own" not in ask or label.get("site") == ask["donor"]))


class Donor:
    """Answers the asks of other sites, in threads of rank 0."""

    def __init__(self, link: Link, settings: Settings, checkpoints: Checkpoints,
                 link_is_free: threading.Event) -> None:
        self._link_is_free = link_is_free
        self._link, self._settings, self._checkpoints = link, settings, checkpoints
        self._stops: dict[int, threading.Event] = {}        # by ticket
        self._sent_bytes = 0

    def hear(self, notes: Mapping[str, Note]) -> None:
        """After each round."""
        asks = {ask["ticket"]: (ask, site) for site, note in notes.items()
                if (ask := note.fields.get("fetch")) and ask["donor"] == self._settings.site}
        for ticket, stop in list(self._stops.items()):
            if ticket not in asks or stop.is_set():
                self._stops.pop(ticket).set()
        for ticket in asks.keys() - self._stops.keys():
            stop = self._stops[ticket] = threading.Event()
            threading.Thread(target=self._work, args=(*asks[ticket], stop), name="viaduct-donor",
                             daemon=True).start()

    def _work(self, ask: Ask, receiver: str, stop: threading.Event) -> None:
        try:
            with _connected(self._link, self._settings, ask, receiver, stop) as lines:
                lines.take("ready", 0)      # after a restart, the ticket may be an old one
                try:
                    self._send(lines, ask, stop)
                except (OSError, ViaductError) as why:
                    self._link.notice("state_not_sent", ask["since"][2], (
                        f"site {self._settings.site} cannot send its checkpoint to site "
                        f"{receiver}, and tries again: {why}. "
                        "Run `viaduct ckpt verify` at the sending site"))
                    stop.wait(RETRY_S)
        except (_Broken, ViaductError):
            stop.set()      # the receiver may still wait for a first answer

    def _await_checkpoint(self, ask: Ask, stop: threading.Event) -> Label:
        while not (found := [each for each in self._checkpoints.labels() if _fits(each, ask)]):
            if stop.wait(POLL_S):
                raise _Broken
        begun = [each for each in found if "has" in ask and key_of(each) == tuple(ask["has"][0])]
        return (max if ask["step"] is None else min)(begun or found, key=key_of)

    def _send(self, lines: _Lines, ask: Ask, stop: threading.Event) -> None:
        label = self._await_checkpoint(ask, stop)
        with self._checkpoints.lent(label) as folder:
            mark = transfer.mark_of(folder)
            offset, index = _first_byte(ask, mark), 0
            parts, total = transfer.pack(folder, offset)
            lines.send("head", 0,
                       json.dumps({"label": label, "total": total, "mark": mark}).encode())
            stream = Stream(parts)
            while offset < total:
                size_bytes = int.from_bytes(lines.take("ask", index), "little")
                piece = stream.answer(size_bytes)
                self._link_is_free.wait()       # all sites wait for a merge, only one for this
                lines.send("piece", index, piece)
                offset, index = offset + size_bytes, index + 1
                self._sent_bytes += len(piece)
                self._link.sent(self._sent_bytes)
