"""What the loaders of all ranks tell each other in an exchange. It travels as JSON."""
from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Optional, TypedDict

Checksum = list[float]      # of checksums.py: a CRC, and the sum and scale of inexact numbers


class ShardReport(TypedDict):
    """Where a reader stands in a sharded stream. Each span is a Span as a list."""

    spans: list[list[Any]]
    used: list[list[Any]]
    have: int
    ended: bool


# A reader's progress in one pass. "pass" is a keyword, so these two cannot be classes.
PassNote = TypedDict("PassNote", {
    "pass": int, "mark": object, "size": Optional[int], "order": object, "probe": Any,
    "over": bool, "batches": list[int], "units": list[int],
    "cut": list[list[int]]})        # of Deal.own_cut
LoaderNote = TypedDict("LoaderNote", {
    "setup": list[object],
    # of map-style data and whole streams
    "pass": int, "deals": list[PassNote], "portion": list[int],
    # of sharded streams
    "place": list[int], "report": Optional[ShardReport], "row": Optional[Checksum],
    "rest": list[list[Any]],        # its spans, near the end of a pass
    # of data.sources
    "dealt": int, "identities": dict[str, list[object]], "starts": dict[str, list[int]],
}, total=False)
Notes = Mapping[str, LoaderNote]        # by reader
