"""What `viaduct models serve` should run and route, given what is asked and loaded. No I/O."""
from __future__ import annotations

from collections.abc import Set
from typing import NamedTuple

from .live import Lease

MOST_VERSIONS = 2       # that the machine has memory for


class Plan(NamedTuple):
    """run: versions that need a server. champion, canary: versions that get requests, or 0."""

    run: frozenset[int]
    champion: int
    canary: int = 0
    share: float = 0


def plan(champion: int, move: int, lease: Lease | None, ready: Set[int], routed: int) -> Plan:
    """routed: the version that has the traffic now. It keeps it until the champion is ready."""
    if champion not in ready:
        serving = routed if routed in ready else 0
        # If the new champion fails to load, the old one is all there is: restart it too.
        return Plan(frozenset({champion, routed} - {0}), serving)
    if not lease or lease.move != move or lease.canary == champion:
        return Plan(frozenset({champion}), champion)
    run = frozenset({champion, lease.canary})
    if lease.canary not in ready:
        return Plan(run, champion)
    return Plan(run, champion, lease.canary, lease.share)


def with_standby(wanted: Plan, previous: int, ready: Set[int]) -> Plan:
    """The previous champion stays loaded for a rollback, until another version needs its memory."""
    if previous in ready and len(wanted.run) < MOST_VERSIONS:
        return wanted._replace(run=wanted.run | {previous})
    return wanted
