"""Notes: the small values that ranks and sites tell each other in an exchange. No torch.

A note is a JSON object and any bytes. Encoded, it begins with the sizes of both.
"""
from __future__ import annotations

import json
import struct
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple, TypedDict

from ..data.records import LoaderNote

SIZES = struct.Struct("<QQ")
MEET, LEAVE = "meet", "leave"       # kinds that the protocol knows; others are only compared
FOLLOW = "follow"                   # of a site that catches up while the others train
RETELL = "retell"                   # of the losses in a state from which all sites start again
MERGES = "merge", "top-k"           # kinds that end a round of local steps
BufferList = list[tuple[str, list[int], int]]       # name, shape and bytes of each in the data


class ReaderFields(TypedDict, total=False):
    """What one reader tells in an exchange. A field that is None does not arrive."""

    value: Any              # of run.gather() or a loader: whatever fits into JSON
    bytes: int              # of a gather of data: this reader's part of it
    more: bool              # and whether another piece follows
    count: float | None     # of run.average()
    fault: tuple[str, bool] | None      # of a round: what health.py found; it needs a rollback
    round: Sequence[Any]    # at the end of one: a Report of health_policy.py
    grown: str              # the site's weights have exploded, unless the script meant that
    votes: Sequence[Any]    # in a comparison: a Witness of drift.py
    settings: Sequence[Any] | None      # in a comparison: those of the site's optimizers
    seed: int               # in the first comparison: of PyTorch's default generator
    plain: bool             # of a round: the weights move by the mean change alone
    long_run: bool          # and its outer step has the momentum of a long run
    has_grace: bool         # with a quorum, a site can be too late for this exchange
    # These two arrive in the note of the site.
    buffers: BufferList
    first: object           # taken from rank 0 only
    # The communicator adds these.
    loaders: list[LoaderNote]
    taken: int              # samples; the last note may take some back
    carried: int            # samples that were taken before the run was made longer
    batch: int | None       # before the first step: its size
    lost: int               # samples that were read ahead before a restart
    length: bool            # the script has asked for that of a loader, outside its loop
    rates: dict[str, list[dict[str, Any]]]      # by stage, if the sites' batches differ
    save: bool
    points: list[list[int]]     # for sites that follow: the step and tries of each rollback point
    samples: float
    loss: list[float] | None    # its sum and its weight
    counted: bool               # that weight is from run.average(count=)
    round_loss: list[float]     # likewise, of a round of local steps
    epoch_samples: float        # these two, if the newest epoch's steps had only a part of those
    epoch_loss: list[float] | None
    lr: float | None
    speed: Sequence[Any]        # a Window of balance_policy.py, about once a minute
    # And these, where seals come by time.
    pace: Sequence[int]         # a Wish of checkpoint/pace_policy.py
    gpu: bool | None


class Note(NamedTuple):
    """`fields` has at least "kind"."""

    fields: Mapping[str, Any]
    data: bytes = b""

    @property
    def kind(self) -> str:
        return str(self.fields["kind"])


def samples_of(readers: Iterable[ReaderFields]) -> int:
    """Those that their notes add to the run's count."""
    return sum(each.get("taken", 0) + each.get("carried", 0) for each in readers)


def waiting_sites(notes: Mapping[str, Note]) -> list[str]:
    return [site for site, note in notes.items() if note.kind == MEET]


def without_followers(notes: Mapping[str, Note]) -> dict[str, Note]:
    """Those that have caught up stay, because they ask for a meeting. A replay names them."""
    admitted = [site for note in notes.values() for site in note.fields.get("admits", ())]
    return {site: note for site, note in notes.items()
            if note.kind != FOLLOW or note.fields["enters"] or site in admitted}


def encode(notes: Sequence[Note]) -> bytes:
    """Each is padded to whole 32-bit elements."""
    pieces = []
    for note in notes:
        text = json.dumps(note.fields, separators=(",", ":")).encode()
        pieces += [SIZES.pack(len(text), len(note.data)), text, note.data,
                   bytes(-(len(text) + len(note.data)) % 4)]
    return b"".join(pieces)


def decode(data: bytes) -> list[Note]:
    """Raises ValueError for anything that encode() cannot have made."""
    notes, at = [], 0
    while at < len(data):
        if len(data) - at < SIZES.size:
            raise ValueError("a note is cut off")
        text_bytes, data_bytes = SIZES.unpack_from(data, at)
        text_at = at + SIZES.size
        end = text_at + text_bytes + data_bytes
        if end > len(data):
            raise ValueError("a note is cut off")
        try:
            fields = json.loads(data[text_at:text_at + text_bytes])
        except RecursionError:
            raise ValueError("a note is nested too deeply") from None
        if not isinstance(fields, dict) or "kind" not in fields:
            raise ValueError("a note has no kind")
        notes.append(Note(fields, data[text_at + text_bytes:end]))
        at = end + -end % 4
    return notes
