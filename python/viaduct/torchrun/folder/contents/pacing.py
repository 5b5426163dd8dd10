"""Decides when files leave the link to gradients. No I/O and no clock."""
from __future__ import annotations

PERIOD_S, SHARE = 2.0, 0.1      # files get this share of a link that gradients would fill


def must_yield(is_link_busy: bool, now_s: float) -> bool:
    return is_link_busy and now_s % PERIOD_S > SHARE * PERIOD_S
