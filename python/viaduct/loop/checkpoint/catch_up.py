"""With a quorum: a site that is behind catches up while the others train.

It answers each round at once with a note, and so gets each sum. It keeps the merges until a
checkpoint, the base, has come. Then it repeats their outer steps, and asks for a meeting.

After a rollback, or a round that may be void, the site asks for a new base, because the old one's
moments may hold the spike.

The servers keep no rounds for it, because those would need their own encryption, limits and
replicas. The site does not enter with an empty optimizer and a first round without weight. That
round's samples would be lost, and some optimizers hold weights of their own.
"""
from __future__ import annotations

import contextlib
import functools
import json
import secrets
import threading
from collections.abc import Iterable, Mapping
from concurrent.futures import Future

import torch

from ...common import room
from ...common.checkpoint.labels import Key, Label
from ...common.checkpoint.restore import Restorer
from ...common.local_steps.late_outer import LateOuter
from ...common.native.link import Totals
from ...common.settings import Settings
from ...common.tensors.local_shards import is_distributed
from ..state.capture import State
from ..sync.exchange.exchanges import Exchanges, Sum
from ..sync.exchange.group import Group
from ..sync.notes import FOLLOW, LEAVE, MEET, MERGES, Note
from ..sync.overlap import is_long, is_plain
from ..sync.sites import roster
from . import entry
from .fetcher import POLL_S, Fetch
from .kept_rounds import KeptRounds
from .manager import CheckpointManager
from .restart_policy import key_of


def _training(notes: Mapping[str, Note]) -> list[str]:
    return [site for site, note in notes.items()
            if note.kind not in (MEET, FOLLOW) or note.fields.get("running")]


def _points(notes: Mapping[str, Note]) -> dict[int, int]:
    """How often the run has returned to each of its rollback points, by their steps."""
    return dict(next((note.fields["readers"][0].get("points", ()) for note in notes.values()
                      if "readers" in note.fields), ()))


def _start_download(restorer: Restorer, since: Key) -> Future[Key] | None:
    """Runs restorer.download in a thread. None: the run has no stores."""
    if not restorer.can_ask():
        return None
    found: Future[Key] = Future()

    def work() -> None:
        try:
            found.set_result(restorer.download(since))
        except Exception as why:
            found.set_exception(why)

    threading.Thread(target=work, name="viaduct-download", daemon=True).start()
    return found


def tell_of_pause(exchanges: Exchanges, site: str, step: int, why: str) -> None:
    exchanges.link.notice("cannot_follow", step, (
        f"the other sites wait while site {site} fetches their whole state, because {why}"))


class Following:
    """All methods are collective. The script's own tensors stay as they are."""

    def __init__(self, settings: Settings, exchanges: Exchanges, manager: CheckpointManager,
                 state: State, group: Group) -> None:
        self._settings, self._exchanges, self._manager = settings, exchanges, manager
        self._state, self._group = state, group
        self._site = group.site
        self._start = self._site.broadcast(secrets.token_hex(8).encode()).decode()
        self._fetch: Fetch | None = None        # of rank 0
        self._asks = False                      # for a new checkpoint
        self._kept = KeptRounds(manager.checkpoints.scratch(f"rounds-{self._site.rank}"))
        self._tries: dict[int, int] | None = None       # the newest _points()
        self._points: dict[int, Mapping[str, entry.Tensors] | None] = {}    # their outer states
        self._base_points: list[int] = []
        self._base: Label | None = None
        self._outer: LateOuter | None = None
        self._departed_step = 0                 # of the newest merge that it has applied
        self._step = 0                          # of the others
        self._obstacle = ""                     # why it cannot follow
        self._replay = roster.to_replay(settings.replay, settings.sites)
        # A replay may lose the site one round later, and must find the same base.
        self._since = exchanges.link.generation, exchanges.round + (not self._replay), 0
        self._restorer = Restorer(exchanges.link, settings.site, settings.hub)
        self._download: Future[Key] | None = None       # of rank 0, from checkpoint.to

    def catch_up(self, totals: Totals) -> entry.Entry | None:
        """Returns when the site must meet the others. None: it needs their whole state."""
        try:
            return self._follow(totals)
        finally:
            self._kept.clear()
            if self._fetch:
                self._fetch.cancel()

    def _follow(self, totals: Totals) -> entry.Entry | None:
        exchanges, name = self._exchanges, self._settings.site
        newest, is_merge = exchanges.stored(exchanges.version - 1), False
        while True:
            is_ready = self._base is not None and not self._kept
            newest = self._round(newest, totals, is_merge=is_merge, is_ready=is_ready)
            training = _training(newest.notes)
            admitted = [site for note in newest.notes.values()
                        for site in note.fields.get("admits", ())]
            if not training and admitted and name not in admitted:      # a replay begins
                continue
            if not training or self._settings.awaited_source(training):
                return None
            first = newest.notes[training[0]]
            self._step = first.fields["running"][2] if first.kind == MEET else first.fields["step"]
            if self._obstacle and self._site.rank == 0:
                tell_of_pause(exchanges, name, self._step, self._obstacle)
            if self._obstacle or first.kind == LEAVE or (name in admitted and self._is_idle):
                return None
            if first.kind == MEET and is_ready and (name in admitted or not self._replay):
                return self._entry()
            is_merge = first.kind in MERGES and not self._is_idle
            self._asks &= not is_merge
            self._hear_points(_points(newest.notes))
            if newest.notes[name].fields.get("start") != self._start:
                self._begin_again()     # the note is from before the restart, so nobody was asked
            if any("grown" in each for note in newest.notes.values()
                   for each in note.fields.get("readers", ())):
                self._begin_again()     # the round may be void, which only those who train judge

    def _hear_points(self, tries: dict[int, int]) -> None:
        """After a rollback the site needs a new base, for the spike may be in its moments."""
        before, self._tries = self._tries, tries or self._tries
        if before and any(count != before.get(step, 0) for step, count in tries.items()):
            self._begin_again()

    def _begin_again(self) -> None:
        if self._replay:
            return
        if self._fetch:
            self._fetch.cancel()
        self._since = self._exchanges.link.generation, self._exchanges.round + 1, 0
        self._base = self._outer = self._fetch = None
        self._points, self._asks = {}, False
        self._kept.clear()

    def _copy_points(self, steps: Iterable[int]) -> None:
        """A new one was taken since the newest merge that this site has applied."""
        assert self._outer
        state = self._outer.state_dict()
        self._points = {step: self._points.get(step) for step in steps}     # frees the oldest
        for step in [step for step, point in self._points.items() if point is None]:
            self._points[step] = {
                kind: {name: each.detach().to(each.device if is_distributed(each) else "cpu",
                                              copy=True) for name, each in tensors.items()}
                for kind, tensors in (("common", state["common"]), ("momentum", state["momentum"]))}

    @property
    def _base_step(self) -> int | None:
        return roster.next_base(self._replay, self._settings.site, self._step)

    @property
    def _is_idle(self) -> bool:
        """In a replay: the site needs no round so far."""
        return bool(self._replay) and (self._base_step is None or self._step < self._base_step)

    def _round(self, last: Sum, totals: Totals, *, is_merge: bool, is_ready: bool) -> Sum:
        """The note goes first, so that nobody waits. `last` is valid until the site waits."""
        exchanges = self._exchanges
        if self._site.rank == 0 and not (self._base or self._obstacle or self._is_idle):
            self._renew_fetch(_training(last.notes))
        exchanges.release_sums()
        exchanges.give(Note({"kind": FOLLOW, "enters": is_ready and not self._replay,
                             "asks": self._asks, "fetch": self._fetch and self._fetch.ask,
                             "start": self._start}), totals)
        if is_merge and is_ready:
            self._apply(exchanges.round - 1, last)
        elif is_merge:
            self._keep(exchanges.round - 1, last)
        self._work_meanwhile()
        return exchanges.take()

    def _keep(self, number: int, total: Sum) -> None:
        exchanges, count = self._exchanges, len(self._kept)
        part = self._manager.checkpoints.unfinished
        # The ranks write side by side, and the rest of the base must still fit.
        reserved_bytes = sum(self._site.share(
            lambda: exchanges.received_bytes + (part.total - part.offset if part else 0)))
        is_kept = self._kept.add(number, total.notes, exchanges.own_share(),
                                 spare_bytes=room.spare_bytes(None, self._site.local_size),
                                 reserved_bytes=reserved_bytes)
        if not all(self._site.share(lambda: is_kept)):
            self._kept.clear()
            self._obstacle = ("it never catches up over this link: its memory and its disk hold "
                              f"only {count} rounds. Raise sync.between.every, or use top-k")

    def _renew_fetch(self, training: list[str]) -> None:
        fetch, link = self._fetch, self._exchanges.link
        donors = [site for site in training if site != self._settings.site]
        recorded = roster.base_donor(self._replay, self._settings.site, self._step)
        if donors and recorded:
            donors = [recorded]     # it also sends while it follows
        if self._download and (not self._download.done() or self._downloaded()):
            return
        if not donors or (fetch and fetch.ask["step"] == self._base_step and (
                fetch.result() or (fetch.ask["donor"] in donors and not fetch.is_broken))):
            return
        if fetch:
            fetch.cancel()
        part = self._manager.checkpoints.unfinished
        # A new checkpoint could displace the one that has begun to cross.
        goes_on = (fetch and part and fetch.ask["donor"] == donors[0]
                   and part.offset != fetch.ask.get("has", (0, 0, 0))[2])
        self._download = None
        if fetch and not (self._replay or goes_on):
            self._fetch, self._download = None, _start_download(self._restorer, self._since)
            if self._download:
                return
        self._asks = not (self._replay or goes_on)
        self._fetch = Fetch(link, self._settings, self._manager.checkpoints, donors[0],
                            since=self._since, step=self._base_step, only_own=bool(recorded))

    def _downloaded(self) -> Label | None:
        key = self._download.result() if self._download and self._download.done() else None
        if not key or key < self._since:
            return None
        return next((each for each in self._manager.checkpoints.labels() if key_of(each) == key),
                    None)

    def _work_meanwhile(self) -> None:
        """Until the next sum is there. With two turns at least, it gains on the quickest rounds."""
        self._exchanges.fetch_meanwhile()
        while self._kept or not self._base:
            self._work()
            self._work()
            has_sum = self._site.rank == 0 and self._exchanges.arrives(0 if self._base else POLL_S)
            if self._site.broadcast(b"%d" % has_sum) == b"1":
                return

    def _work(self) -> None:
        if not self._base:
            found = json.dumps(self._fetch.result() if self._fetch else self._downloaded()).encode()
            if base := json.loads(self._site.broadcast(found)):
                self._load(base)
        elif self._kept:
            number, notes, share = self._kept.pop()
            self._apply(number, self._exchanges.sum_of(notes, share))

    def _load(self, base: Label) -> None:
        with contextlib.closing(self._manager.checkpoints.open(base)) as source:
            saved, trained = self._state.read_own(source)
            self._manager.prepare_seals(source)     # after the entry, the others would wait
        parameters = self._state.parameters()
        # The common weights stand in for the parameters.
        self._outer = LateOuter(self._settings._replace(density=0.0), {
            name: each.detach().requires_grad_(name in trained)
            for name, each in saved["outer"]["common"].items() if name in parameters})
        self._outer.load_state_dict(saved["outer"])
        self._points = {point["step"]: point["copy"]["outer"]
                        for point in (saved.get("rollback") or {}).get("points", ())}
        self._base_points = list(self._points)
        self._departed_step = base["step"] - self._outer.steps
        self._base, self._fetch, self._asks = base, None, False

    def _apply(self, number: int, total: Sum) -> None:
        """A mistake here costs only time: the meeting compares the hashes."""
        outer, result = self._outer, self._group.result_of(total)
        assert outer and self._base
        if number < self._base["round"]:
            return
        step = next(iter(result.sites.values())).fields["step"]
        self._copy_points(_points(total.notes))
        outer.skip_round(step - self._departed_step)
        self._departed_step = step
        outer.apply(self._group.mean(result, outer.room_for(result.used), result.total_weight),
                    False, is_plain(result), is_long(result))

    @torch.no_grad()
    def _entry(self) -> entry.Entry:
        assert self._outer and self._base
        parameters = self._state.parameters()
        self._copy_points(self._tries or ())
        weights = {name: each.to(parameters[name].dtype)
                   for name, each in self._outer.common.items()}
        tensors = entry.followed(self._outer, weights, list(self._points.values()))
        hashes = entry.hashes_of(tensors, self._site)
        return entry.Entry(self._site, self._base,
                           functools.partial(self._manager.checkpoints.open, self._base),
                           tensors=tensors, hashes=hashes, base_points=self._base_points)
