"""How a site finds the state to go on from: by itself after a restart, or with the other sites.

In a meeting the rounds carry only notes. Each says what its site holds, and everyone draws the same
conclusion from the sum (restart_policy.py). So any site may restart in the middle of it.
"""
from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, cast

from ...common.checkpoint.labels import Key, Label, Members
from ...common.checkpoint.restore import START, Restorer
from ...common.local_steps.outer import Outer
from ...common.native.link import Totals
from ...common.settings import Settings
from ..mesh.site import Site
from ..state.capture import State
from ..sync.exchange.exchanges import Exchanges, Sum
from ..sync.exchange.group import Group
from ..sync.notes import FOLLOW, LEAVE, MEET, Note, waiting_sites, without_followers
from ..sync.sites import roster
from . import entry, origin, restart_policy, stand_ins
from .catch_up import Following, tell_of_pause
from .fetcher import Donor, Fetch
from .manager import CheckpointManager, memory_prefix
from .records import MeetFields, Rest
from .restart_policy import Agenda, key_of

FETCH_ROUND_S = 1.0     # between two rounds, while a checkpoint crosses
NOT_READY: Key = (-1, -1, -1)       # not even for the script's first state, which None stands for
OFFERS_ALL = restart_policy.LEADER_OFFERS_OWN * 3 // 2      # no hub holds such a round


class Outcome(NamedTuple):
    """label None: the run begins. members None: those of the label go on."""

    label: Label | None
    members: Members | None
    borrowers: tuple[str, ...] = ()     # sites whose state has open steps of other readers
    # By site, the hashes of the script's first tensors. Sites that train come first.
    tables: Mapping[str, Any] = {}
    bases: Mapping[str, int] | None = None      # of sites that have followed; None: none trained
    donors: roster.Donors = {}      # of sites that go on from another's state


def _fields(result: Sum) -> dict[str, MeetFields]:
    """By site. Of a site that still trains, only "kind" may be read."""
    notes = result.notes
    # Else there is nobody to follow.
    if any(note.fields.get("running") or "admits" in note.fields for note in notes.values()):
        notes = without_followers(notes)
    return {site: cast(MeetFields, note.fields) for site, note in notes.items()}


def _running(result: Sum) -> Key | None:
    """The state of the sites that train, if they meet."""
    keys = (note.fields.get("running") for note in result.notes.values())
    return next(((key[0], key[1], key[2]) for key in keys if key), None)


def _agenda(result: Sum) -> Agenda | None:
    return restart_policy.agenda(_fields(result)) if result.notes else None


def _check_one_spec(result: Sum, spec: str, hub: bool) -> None:
    """The first site's counts. A machine that has joined keeps the spec that it got then."""
    first = next((note["spec"] for note in _fields(result).values() if note["kind"] == MEET), spec)
    if first != spec and hub:
        raise RuntimeError("this site has another checkpoint.every than the others. Join each with "
                           "its newest token and the same --dir, which has its checkpoints.")
    if first != spec:
        raise RuntimeError("this site has another seed, sync.between or checkpoint.every than the "
                           "run has now, or other data.sources. Join again with a new token and "
                           "a new --dir.")


def _hear_back(result: Sum) -> None:
    for note in _fields(result).values():
        if note["kind"] == MEET and (back := note.get("back")):
            origin.hear_back(int(back[0]))


class StateSync:
    """All methods are collective. Only rank 0 reads and writes checkpoint folders."""

    def __init__(self, settings: Settings, site: Site, exchanges: Exchanges,
                 manager: CheckpointManager, table: Mapping[str, object], *, state: State) -> None:
        """table: the hashes of the script's first tensors."""
        self._settings, self._site, self._table = settings, site, table
        self._exchanges, self._manager, self._state = exchanges, manager, state
        self._stored: dict[Key, Label] = {}
        self._foreign: set[Key] = set()     # in the folders of other sites only
        self._damaged: list[str] = []
        self._replay = roster.to_replay(settings.replay, settings.sites)
        self._ready: Key | None = None
        self._has_followed = False
        self._fetch: Fetch | None = None
        self._saved: Key | None = None      # for other sites
        self._entry: entry.Entry | None = None      # what this site has got by following
        self._entered: Label | None = None          # of the state that the rest has made of it
        self._outer: Outer | None = None            # of a site that trains
        self._points: Sequence[Any] = ()            # likewise; of stepping/rollback.py
        self._hashes: Mapping[str, str] | None = None       # of both
        self._restorer = Restorer(exchanges.link, settings.site, settings.hub)

    def after_start(self, new_group: Callable[[], Group]) -> Outcome:
        """Other sites notice nothing if the seals and the journal reach the open round."""
        exchanges, manager = self._exchanges, self._manager
        journal = exchanges.begin(
            f"{memory_prefix(exchanges.link, self._settings)}-journal{self._site.rank}")
        if self._site.rank == 0 and self._settings.across:
            exchanges.listeners.append(Donor(exchanges.link, self._settings, manager.checkpoints,
                                             exchanges.link_is_free).hear)
        version = exchanges.version
        notes = exchanges.stored(version - 1).notes
        own = notes.get(self._settings.site)
        took_part = own is not None and own.kind not in (MEET, FOLLOW)
        averaged = [site for site, note in notes.items() if note.kind == "average"]
        newest = max(filter(None, manager.slots), key=key_of, default=None)
        members = dict(newest["members"]) if newest else {}
        if averaged and (self._settings.awaited_source(averaged)
                         or self._settings.awaited_site(members, waiting_sites(notes))):
            took_part = False       # no site applies that sum, so all meet
        slot = restart_policy.slot_to_resume(manager.slots, exchanges.link.generation, journal,
                                             version, took_part)
        if slot is not None and (label := manager.slots[slot]):
            manager.go_on_from(slot, version)
            exchanges.repeat_from(label["round"], needed_from=label["round"])
            return Outcome(label, None)
        self._list_checkpoints()
        outcome = self._last_conclusion(journal, took_part)
        if outcome is None:
            self._answer_if_over(exchanges.stored(version - 1))
            if self._replay or (self._settings.quorum and notes):
                self._follow(new_group())
                # Its note from before the restart may have ended a meeting meanwhile.
                outcome = self._last_conclusion(set(), took_part=False)
        if outcome is None:
            is_start = (exchanges.link.generation, version) == (1, 0)
            if self._site.rank == 0 and not (is_start or self._entry):
                self._restorer.begin()
            outcome = self._meet(None, Totals(meets=True))
            manager.checkpoints.drop_unfinished()
        manager.go_on_from(manager.slot_of(key_of(outcome.label)) if outcome.label else None,
                           exchanges.version)
        return outcome

    def _admits(self, running: Key | None) -> list[str]:
        """In a replay: the sites of the meeting at this state."""
        if not running and (self._exchanges.link.generation > 1 or self._has_followed):
            return []
        here = (running[2], MEET) if running else (0, roster.START)
        return next((list(line.sites) for line in self._replay if line[:2] == here), [])

    def _follow(self, group: Group) -> None:
        if self._exchanges.version == 0 and self._settings.site in self._admits(None):
            return
        self._has_followed = True
        following = Following(self._settings, self._exchanges, self._manager, self._state, group)
        self._entry = following.catch_up(
            Totals(meets=True, offered=OFFERS_ALL if self._settings.hub else 0))
        newest = self._exchanges.stored(self._exchanges.version - 1)
        if newest.notes[self._settings.site].kind == LEAVE:     # given before the restart
            self._answer_if_over(newest)
        self._list_checkpoints()
        if (key := _running(newest)) and self._settings.site in self._recorded_donors(newest):
            self._stored.pop(key, None)     # only that donor's values give the same bits
            if (slot := self._manager.slot_of(key)) is not None:
                self._manager.slots[slot] = None

    def _recorded_donors(self, result: Sum) -> dict[str, str]:
        """In a replay: by the sites that enter in this meeting."""
        key = _running(result)
        return roster.state_donors(self._replay, key[2]) if key else {}

    def welcome(self, sealed: Label, totals: Totals, outer: Outer | None,
                points: Sequence[Any]) -> Outcome:
        """At a boundary, after its seal: other sites wait to come in."""
        self._ready, self._outer, self._points = key_of(sealed), outer, points
        self._restorer.is_pending = False
        return self._meet(self._ready, totals)

    def _last_conclusion(self, journal: set[int], took_part: bool) -> Outcome | None:
        """Of a meeting after which the site had not yet sealed."""
        exchanges = self._exchanges
        # If the site died in the meeting's only round, the journal still has earlier rounds.
        for number in sorted({*journal, exchanges.version - 1}):
            if not restart_policy.reaches(number + 1, journal, exchanges.version, took_part):
                continue
            result = exchanges.stored(number)
            agenda = _agenda(result)
            if agenda and agenda.over and self._settings.site in _fields(result):
                outcome = self._outcome(agenda, result)
                if outcome.label or not agenda.chosen:
                    exchanges.repeat_from(number + 1, needed_from=number)
                    return outcome
        return None

    def _answer_if_over(self, newest: Sum) -> None:
        """No round follows run.leave(), so the coordinator must not wait for a meeting."""
        if self._site.rank or all(note.kind != LEAVE for note in newest.notes.values()):
            return
        link = self._exchanges.link
        last = [label["step"] for label in self._manager.checkpoints.labels(only_own=True)
                if label["final"] and label["generation"] == link.generation]
        link.saved(max(last, default=0), True, "" if last else "the site has lost its last state")

    def _list_checkpoints(self) -> None:
        if self._site.rank == 0:
            checkpoints = self._manager.checkpoints
            self._stored = {key_of(label): label for label in checkpoints.labels()
                            if key_of(label) not in self._restorer.damaged}
            self._foreign = set(self._stored).difference(map(
                key_of, [*checkpoints.labels(only_own=True), *filter(None, self._manager.slots)]))

    def _held(self) -> dict[Key, Label]:
        in_memory = *self._manager.slots, self._entered
        return {**self._stored, **{key_of(label): label for label in in_memory if label}}

    def _newest_step(self) -> int:
        """A hub lets no meeting go on while a site that is away has a later checkpoint.

        Not the highest step: that may be of a history which the run has given up.
        """
        step = restart_policy.offered(max(self._held(), default=(0, 0, 0)),
                                      self._exchanges.link.generation)
        offered = OFFERS_ALL if self._restorer.is_pending else step
        return int(self._site.broadcast(b"%d" % offered))

    def _outcome(self, agenda: Agenda, result: Sum) -> Outcome:
        label = self._held().get(agenda.chosen) if agenda.chosen else None
        notes = _fields(result)
        donors = {site: note["donors"] for site, note in notes.items() if "donors" in note}
        if self._donors(label) != donors.get(self._settings.site, []):
            label = None        # since a restart it has other values than the others count on
        return Outcome(json.loads(self._site.broadcast(json.dumps(label).encode())),
                       [(site, note["size"]) for site, note in notes.items()],
                       tuple(site for site, note in notes.items() if "borrows" in note),
                       {site: result.notes[site].fields.get("table", {})
                        for site in sorted(notes, key=lambda site: not notes[site]["running"])},
                       {site: note["base"] for site, note in notes.items() if "base" in note}
                       if any(note["running"] for note in notes.values()) else None, donors)

    def _donors(self, label: Label | None) -> list[str]:
        """Of a state that this site holds. A label of an earlier release names no site."""
        parts = [self._entry.base, label] if self._entry and self._entered else [label]
        names = [each.get("site", "") if each else "" for each in parts]
        return names if all(names) and names != [self._settings.site] else []

    def _borrows(self) -> bool:
        """Open steps count only if all readers that made them are here to commit them."""
        label = self._held().get(self._ready) if self._ready else None
        if not label or "steps_of" not in label:
            return False
        name = self._settings.site
        return label["steps_of"] != name or dict(label["members"])[name] > self._site.data_size

    def _own_fields(self, running: Key | None, back: list[int] | None,
                    rest: Rest | None) -> MeetFields:
        fields: MeetFields = {
            "kind": MEET, "size": self._site.data_size, "running": running,
            "holds": [restart_policy.offer(label, key not in self._foreign)
                      for key, label in self._held().items()],
            "after": self._manager.after, "damaged": self._damaged[:1], "ready": self._ready,
            "back": back, "spec": self._settings.shared()}
        if admits := self._admits(running):
            fields["admits"] = admits
        if self._manager.was_drained:
            fields["drained"] = True
        if self._fetch:
            fields["fetch"] = self._fetch.ask
        if rest:
            fields["rest"] = rest
        if self._entry and self._entered:
            fields["base"] = self._entry.base["step"]
        elif self._entry:
            fields["hashes"], fields["points"] = self._entry.hashes, self._entry.base_points
        if self._restorer.is_pending:
            fields["restores"] = True
        if self._ready and (donors := self._donors(self._held().get(self._ready))):
            fields["donors"] = donors
        if self._borrows():
            fields["borrows"] = True
        generation = self._exchanges.link.generation
        if first := generation - generation % restart_policy.LEADER_SPAN:
            fields["inherits"] = [origin.heard_back() + 1, first]
        return fields

    def _meet(self, running: Key | None, totals: Totals) -> Outcome:
        exchanges = self._exchanges
        rest, data, spec = None, b"", self._settings.shared()
        back = origin.went_back(exchanges.link.generation)
        while True:
            exchanges.release_sums()        # no round of a meeting is repeated
            if self._restorer.is_pending:
                self._ready = NOT_READY
            if self._settings.hub and not running:
                totals = totals._replace(offered=self._newest_step())
            fields = {**self._own_fields(running, back, rest), "table": self._table}
            result = exchanges.exchange(Note(fields, data), totals)
            if not back and self._site.rank == 0:
                _hear_back(result)
            _check_one_spec(result, spec, self._settings.hub)
            if result.notes[self._settings.site].kind == LEAVE:     # given before the restart
                self._answer_if_over(result)
            self._manager.committed()
            exchanges.journal.drop_below(exchanges.round)
            totals = totals._replace(samples=0, loss_sum=0.0, weight=0.0)
            agenda = _agenda(result)
            rest, data = None, b""
            if any(note.fields.get("enters") and self._answers(result, site)
                   for site, note in result.notes.items()):
                self._own_hashes()      # while the follower makes its own
            if agenda is None:
                continue
            self._drop_useless(agenda, result)
            if agenda.over:
                self._check_nothing_lost(agenda, result)
                outcome = self._outcome(agenda, result)
                if outcome.label or not agenda.chosen:
                    return outcome
                continue        # it was ready before a restart, and has lost that state since
            is_current = self._site.rank == 0 and self._ask_stores(agenda, result)
            self._take_rest(result)
            if any("restores" in note for note in _fields(result).values()):
                continue        # a hub has not checked whether a site that is away has more
            recorded = self._recorded_donors(result)
            if is_current:
                self._go_on_fetching(agenda, recorded.get(self._settings.site))
                self._verify(agenda.chosen)
            if agenda.donor and self._settings.site in (agenda.donor, *recorded.values()):
                self._save(agenda.chosen)
            rest, data = self._next_rest(result)

    def _ask_stores(self, agenda: Agenda, result: Sum) -> bool:
        """False: the next round may choose another state. No store holds up a site that trains."""
        notes, restorer = _fields(result).values(), self._restorer
        if any(note["running"] for note in notes):
            restorer.is_pending = False
            return True
        held = max(((k[0], k[1], k[2]) for note in notes for k, _, _ in note["holds"]),
                   default=START)
        if not restorer.update(agenda.chosen or START, held, self._held().keys() - self._foreign):
            return not restorer.is_pending
        self._list_checkpoints()
        if restorer.answer.damage:
            self._damaged.append(restorer.answer.damage)
        return False

    def _check_nothing_lost(self, agenda: Agenda, result: Sum) -> None:
        damaged = [text for note in _fields(result).values() for text in note["damaged"]]
        if agenda.chosen is None and damaged:
            raise RuntimeError(f"no site has a checkpoint that can be read: {damaged[0]}")

    def _verify(self, key: Key | None) -> None:
        """A damaged checkpoint is no longer offered, so the next round chooses again."""
        if key == self._ready or (key and key not in self._held()):
            return
        if key and self._manager.slot_of(key) is None:
            try:
                self._manager.checkpoints.verify(self._stored[key])
            except (OSError, RuntimeError, ValueError) as why:
                self._damaged.append(str(why))
                self._restorer.found_damage(key)
                self._exchanges.link.notice("checkpoint_damaged", self._stored.pop(key)["step"],
                                            str(why))
                return
        self._ready = key

    def _save(self, key: Key | None) -> None:
        """For the Donor, which sends only checkpoints."""
        slot = self._manager.slot_of(key)
        if slot is not None and (label := self._manager.slots[slot]) and key != self._saved:
            self._manager.save_if_finite(label).result()
            self._saved = key

    def _drop_useless(self, agenda: Agenda, result: Sum) -> None:
        """The meeting may have lost a site, and chosen another state."""
        # Not only agenda.donor: that changes when an earlier site has got the state too.
        donors = [site for site, note in _fields(result).items()
                  if agenda.donor and tuple(note["ready"] or ()) == agenda.chosen]
        if (fetch := self._fetch) and (fetch.is_broken or fetch.ask["donor"] not in donors
                                       or fetch.ask["since"] != agenda.chosen):
            fetch.cancel()
            self._fetch = None
        is_led = any(note["running"] for note in _fields(result).values())
        if self._entry and not (is_led or agenda.over):
            self._entry = self._entered = self._manager.open_entry = None
            self._ready = NOT_READY

    def _go_on_fetching(self, agenda: Agenda, recorded: str | None) -> None:
        if not (agenda.donor and agenda.chosen) or agenda.chosen in self._held() or self._entry:
            return
        if not self._fetch:
            self._fetch = Fetch(self._exchanges.link, self._settings, self._manager.checkpoints,
                                recorded or agenda.donor, since=agenda.chosen,
                                step=agenda.chosen[2], only_own=bool(recorded))
        elif label := self._fetch.result(FETCH_ROUND_S):
            self._stored[key_of(label)] = label
            self._fetch, self._ready = None, key_of(label)

    def _answers(self, result: Sum, follower: str) -> bool:
        running = [site for site, note in result.notes.items() if note.fields.get("running")]
        if (recorded := self._recorded_donors(result).get(follower)) in running:
            return recorded == self._settings.site
        return running[:1] == [self._settings.site]

    def _own_hashes(self) -> Mapping[str, str]:
        assert self._outer
        if self._hashes is None:
            points = [each["copy"]["outer"] for each in self._points]
            self._hashes = entry.hashes_of(
                entry.followed(self._outer, self._state.parameters(), points), self._site)
        return self._hashes

    def _next_rest(self, result: Sum) -> tuple[Rest | None, bytes]:
        """The first site that trains answers one follower in each round."""
        notes, label = _fields(result), self._manager.newest
        answered = [note["rest"]["site"] for note in notes.values() if "rest" in note]
        asking = [site for site, note in notes.items() if "hashes" in note and site not in answered]
        if not (asking and self._answers(result, asking[0])):
            return None, b""
        assert label
        asked, parameters = notes[asking[0]], self._state.parameters()
        equal = {key for key, _ in self._own_hashes().items() & asked["hashes"].items()}
        with contextlib.closing(self._manager.open(label)) as seal:
            file = seal.files[0]
            found = stand_ins.find(file, self._site, parameters, self._points, asked["points"],
                                   equal=equal)
            data, refusal = entry.rest_of(file, self._site, equal, found)
        return {"site": asking[0], "label": label, "refusal": refusal}, data

    def _take_rest(self, result: Sum) -> None:
        name = self._settings.site
        for site, note in _fields(result).items():
            if not (self._entry and (rest := note.get("rest")) and rest["site"] == name):
                continue
            label, base_step = rest["label"], self._entry.base["step"]
            if refusal := rest["refusal"] or self._entry.take(result.notes[site].data):
                self._entry = None
            else:
                self._entered, self._ready = label, key_of(label)
                self._manager.open_entry = self._entry.open
            if self._site.rank == 0 and refusal:
                tell_of_pause(self._exchanges, name, label["step"], refusal)
            elif self._site.rank == 0:
                self._exchanges.link.notice("site_caught_up", label["step"], (
                    f"site {name} has followed the others since step {base_step}, and enters "
                    "now. Its optimizers begin with the moments of that step"))
