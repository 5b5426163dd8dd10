"""The records that seals, checkpoints and the notes of a meeting hold. No torch.

All are JSON, and their keys are part of the stored format. A tuple comes back from JSON as a list,
so unpack or convert it before a comparison.
"""
from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypedDict

from ...common.checkpoint.labels import Key, Label

# A state that a site can read: its key, its sites, and whether it has the values of this site.
Offer = tuple[Sequence[int], Sequence[str], bool]


class SealHeader(TypedDict):
    """What a slot holds besides the state."""

    label: Label
    start: str          # of the site's processes that wrote it
    after: Key | None   # the seal that was committed then


class _AskOptions(TypedDict, total=False):
    has: tuple[Sequence[int], str, int]     # of a broken transfer: its key, mark and bytes
    own: bool       # in a replay: no checkpoint that the donor has, or sees, of a third site


class Ask(_AskOptions):
    """For a checkpoint of another site."""

    donor: str
    ticket: int             # of this attempt
    since: Sequence[int]    # the lowest key that will do
    step: int | None        # None: the newest
    servers: list[int]      # the slots that relay it


class Rest(TypedDict):
    """Describes the data of a note: what a site that has followed still lacks."""

    site: str
    label: Label
    refusal: str            # why there are no data


class _MeetOptions(TypedDict, total=False):
    restores: bool                      # it may still get a newer state from a store
    borrows: bool           # the state has open steps that this site cannot commit
    inherits: list[int]     # after a takeover: the range of generations whose steps must stay
    admits: list[str]       # in a replay: the sites of this meeting
    drained: bool           # from a hub's run, and has kept no state since
    fetch: Ask
    hashes: Mapping[str, str]       # of what it has got by following; it asks for the rest
    points: list[int]       # with those: the steps of the rollback points in its base
    rest: Rest
    base: int               # it has the state by following, from a checkpoint of this step
    donors: list[str]       # the other sites that have sealed that base, if any, and its state


class MeetFields(_MeetOptions):
    """A site's note in one round of a meeting."""

    kind: str
    size: int                           # data ranks
    running: Sequence[int] | None       # the key of its present state, if the site trains
    holds: list[Offer]
    after: Sequence[Sequence[int]]      # of its seals' headers
    damaged: list[str]                  # why a checkpoint cannot be read
    ready: Sequence[int] | None         # the key of the state that it has verified
    back: list[int] | None              # origin.went_back()
    spec: str                           # Settings.shared()
