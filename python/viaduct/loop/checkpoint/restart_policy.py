"""From which state a site goes on. Pure decisions; state_sync.py and manager.py carry them out.

A state is a seal or a checkpoint. Its label has the generation, the round that follows it, the
step, and the sites that took part. Equal keys mean the same boundary of the same history.
"""
from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from ...common.checkpoint.labels import Key, Label
from ..sync.notes import MEET
from .records import MeetFields, Offer

LEADER_SPAN, LEADER_OFFERS_OWN = 1 << 20, 1 << 62       # of lib/base/rundir/leader.h
Notes = Mapping[str, MeetFields]        # of one round, by site, in the spec's order


def key_of(label: Label) -> Key:
    """Newer states have higher keys."""
    return label["generation"], label["round"], label["step"]


def _key(key: Sequence[int] | None) -> Key | None:
    return None if key is None else (key[0], key[1], key[2])


# ---- a site that restarts by itself ----
def reaches(first_round: int, journal: Collection[int], version: int, took_part: bool) -> bool:
    """Whether the sums of all committed rounds from `first_round` on can be had.

    The servers have only the newest sum. took_part: it has this site's share.
    """
    while first_round in journal:
        first_round += 1
    return first_round >= version or (first_round == version - 1 and took_part)


def slot_to_resume(slots: Sequence[Label | None], generation: int, journal: Collection[int],
                   version: int, took_part: bool) -> int | None:
    """The newest seal from which the site can repeat its way to the open round.

    Never the one of run.leave(): the code after the loop may use the loop's variables.
    """
    usable = [(key_of(label), slot) for slot, label in enumerate(slots)
              if label and label["generation"] == generation and not label["final"]
              and label["round"] <= version
              and reaches(label["round"], journal, version, took_part)]
    return max(usable)[1] if usable else None


def committed_slot(slots: Sequence[Label | None], generation: int, version: int
                   ) -> int | None:
    """The seal that the newest committed round named. All sites have it, so it must stay."""
    older = [(key_of(label), slot) for slot, label in enumerate(slots)
             if label and (label["generation"], label["round"]) < (generation, version)]
    return max(older)[1] if older else None


def slot_to_save(slots: Sequence[Label | None], generation: int, version: int, step: int,
                 leaves: bool = False) -> int | None:
    """At a stop: the seal of the committed step, which all sites have, or else a later one.

    After a rollback a later one may be all that is left. No round names the seal of run.leave().
    leaves: the script is in that call, and saves that seal itself.
    """
    older = [(label["step"], -label["generation"], -label["round"], slot)
             for slot, label in enumerate(slots) if label and label["step"] >= max(step, 1)
             and ((label["generation"], label["round"]) < (generation, version)
                  or (label["final"] and not leaves))]
    return min(older)[-1] if older else None


# ---- a meeting ----
def offer(label: Label, own: bool = True) -> Offer:
    """How a note lists a state that its site can read. own: with the values of its own ranks."""
    return key_of(label), [name for name, _ in label["members"]], own


def offered(newest: Key, generation: int) -> int:
    """Its step, for a hub. After a takeover, a state of the present leader is marked."""
    first = generation - generation % LEADER_SPAN
    return newest[2] + (LEADER_OFFERS_OWN if 0 < first <= newest[0] else 0)


def _without_void(notes: Notes) -> Notes:
    """A joined site may still hold states that the run has gone back from (`--resume --from`)."""
    back = next((note["back"] for note in notes.values() if note.get("back")), None)
    if not back:
        return notes
    return {site: {**note, "holds": [held for held in note["holds"]
                                     if held[0][0] > back[0] or list(held[0]) <= back[1:]]}
            for site, note in notes.items()}


def _furthest(notes: Notes, chosen: Key, members: Collection[str]) -> Key:
    """After a takeover: `chosen`, or more steps of a site that had no part in it.

    An earlier leader may have come back, and trained some sites again from a checkpoint. `inherits`
    of a note has the generations that count: after the last `--from`, before the present leader.
    """
    spans = [note["inherits"] for note in notes.values() if "inherits" in note]
    if not spans or chosen[0] >= spans[0][1]:
        return chosen
    first = max(chosen[0] - chosen[0] % LEADER_SPAN, *(span[0] for span in spans))
    # That site may have handed its state on in this meeting, and left.
    left_out = [(k[0], k[1], k[2]) for site, note in notes.items() for k, names, _ in note["holds"]
                if first <= k[0] and tuple(k) < chosen and {site, *names}.difference(members)]
    return max([chosen, *left_out], key=lambda key: (key[2], key))


def choose(notes: Notes) -> Key | None:
    """The state that all sites go on from; None: the script's first.

    Sites that train decide. Otherwise a state that all its sites still hold keeps the bits of an
    undisturbed run. It wins unless some site would lose more by it than the states of its
    newest round. Local steps make several of those, and none of them need be committed.
    """
    running = [_key(note["running"]) for note in notes.values() if note["running"]]
    if running:
        return running[0]
    notes = _without_void(notes)
    held = {site: sorted({(k[0], k[1], k[2]) for k, _, own in note["holds"] if own}, reverse=True)
            for site, note in notes.items()}
    members = {(k[0], k[1], k[2]): names for note in notes.values()
               for k, names, _ in note["holds"]}
    # A kill may have torn the older seal of a site, so the newer one names it.
    # The save of a drain must count, although the sites that left just before it have made none.
    oldest = max((key for site, keys in held.items() if keys
                  for key in [*keys, *((k[0], k[1], k[2]) for k in notes[site].get("after", ()))]
                  if key[:2] < keys[0][:2] or "drained" in notes[site]), default=(0, 0, 0))
    whole = [key for key, names in members.items()
             if key >= oldest and all(key in held[site] for site in names if site in held)]
    chosen = max(whole or members, default=None)
    if chosen:
        chosen = _furthest(notes, chosen, members[chosen])
        # A site that came in later needs the older state too, or going back would keep no bits.
        newest = max(members)
        if any(chosen not in held[site] for site in members[newest] if site in held):
            chosen = _furthest(notes, newest, members[newest])
    # Before the first step, a site without a seal is no loss: it can make its own first state.
    return chosen if whole or (chosen and chosen[2]) else None


class Agenda(NamedTuple):
    """What follows from one round of a meeting."""

    chosen: Key | None
    over: bool                  # every site is ready to go on from it
    donor: str | None        # sends it to the sites that lack it


def agenda(notes: Notes) -> Agenda | None:
    """None: some sites still train."""
    if any(note["kind"] != MEET for note in notes.values()):
        return None
    chosen = choose(notes)
    ready = [site for site, note in notes.items() if _key(note["ready"]) == chosen]
    lacking = [note for note in notes.values() if "hashes" not in note
               and all(_key(key) != chosen for key, *_ in note["holds"])]
    if len(ready) == len(notes) or not ready or not lacking:
        return Agenda(chosen, len(ready) == len(notes), None)
    # A site that has followed has the state in no file.
    return Agenda(chosen, False, next((site for site in ready if "base" not in notes[site]), None))
