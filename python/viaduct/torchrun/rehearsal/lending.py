"""Describes the two legs that show whether lending changes the gradients. Pure.

Both make synchronous steps, and give each micro-batch the same random numbers.
"""
from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

EQUAL, LENT = LEGS = "shares-equal", "shares-unequal"
TITLES = {EQUAL: "training with equal shares of the micro-batches",
          LENT: "training with lent micro-batches"}
FASTER = 4      # the first site, so that two micro-batches in a step are enough to lend one


def override(leg: str, lend: Mapping[str, Any], sites: int) -> str:
    """Returns the leg's `sync.between`. All sites of a rehearsal are equally fast."""
    given = [share for share in lend["shares"] if share]
    unequal = given if len(set(given)) > 1 and len(given) == sites else [FASTER, *[1] * (sites - 1)]
    wishes = {"shares": unequal if leg == LENT else [1] * sites, "trust": lend["trust"] or None}
    return f"sync.between={json.dumps({'wait': 'forever', 'lend': wishes})}"
