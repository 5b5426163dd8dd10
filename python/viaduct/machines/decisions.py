"""When a site gets a machine, and when the machine goes. Pure.

A machine is started only while the run is live, because a Slurm job may wait for days. Nobody can
ask a lost machine, so it is judged by the run's last status.
"""
from __future__ import annotations

import enum
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any


class Action(enum.Enum):
    WAIT = enum.auto()
    START = enum.auto()
    ATTEND = enum.auto()        # prepare the machine, connect it, and keep it joined
    RETIRE = enum.auto()
    END = enum.auto()


@dataclass(frozen=True)
class Facts:
    has_ended: bool             # the run
    is_needed: bool             # the run could train with this site now
    has_machine: bool
    is_unfit: bool = False      # the machine is warned, outdated, or cannot take part
    idle_s: float = 0           # since the site was last needed
    silent_s: float = 0         # since the machine stopped answering
    idle_limit_s: float = 900
    patience_s: float | None = None     # None: the machine is never given up


def is_lost(facts: Facts) -> bool:
    return facts.patience_s is not None and facts.silent_s > facts.patience_s


def decide(facts: Facts) -> Action:
    if not facts.has_machine:
        if facts.has_ended:
            return Action.END
        return Action.START if facts.is_needed else Action.WAIT
    if facts.has_ended or facts.is_unfit or facts.idle_s > facts.idle_limit_s or is_lost(facts):
        return Action.RETIRE
    return Action.ATTEND


def waits_for_others(status: Mapping[str, Any], coming: Collection[str]) -> bool:
    """Whether the run stands still for a site that the relay is not bringing.

    status: of `viaduct status --json`.
    """
    return any(site.get("awaited") and site.get("wait_seconds") is None
               and site.get("name") not in coming for site in status.get("sites") or ())


def newest_step(status: Mapping[str, Any]) -> int:
    return int((status.get("checkpoint") or {}).get("step") or 0)


def safe_step(status: Mapping[str, Any], own_step: int, answering: Collection[str]) -> int:
    """The newest save that outlives a machine which does not answer.

    own_step: of the newest copy in the run directory. answering: the other sites that are there.
    """
    newest = status.get("checkpoint") or {}
    holders = {*newest.get("verified_sites", ()), *newest.get("copied_sites", ())}
    is_stored = any(store.get("verified") or store.get("copied")
                    for store in newest.get("stores", ()))
    return max(own_step, newest_step(status) if is_stored or holders & {*answering} else 0)


def pause_s(failures: int) -> float:
    """Between two tries. Some centres block an address that connects too often."""
    return min(2.0 ** min(failures, 6) / 2, 30.0)
