"""With local steps: a site checks its round before it seals and gives it.

A faulty site returns to the common weights, and gives a change of zero with a weight of zero. Its
note says so. Seals, the journal and the servers see an ordinary round.
"""
from __future__ import annotations

import dataclasses
import math
import socket
from collections.abc import Mapping
from typing import Any

import torch

from ...errors import FaultySiteError, TrainingError
from ..mesh import models
from ..notices import Notices
from ..progress import Progress
from ..settings import Settings
from ..tensors.likeness import on_host
from ..tensors.local_shards import local
from . import mending
from .group import Group, Result, Tensors
from .health_policy import MOST_STRIKES, Record, Round
from .late_outer import LateOuter
from .merge_watch import Measured, norms
from .metrics import Metrics
from .outer import Outer

NODES_NAMED = 4
NORM_TOLERANCE = 1e-3       # another number of threads adds in another order
ADVICE = "Check the site's data and GPUs, or lower the learning rate."


def read_norms(*measured: Measured) -> list[dict[str, float]]:
    """With one wait for a GPU."""
    found = iter(on_host([values for each in measured for _, values in each]))
    return [{name: norm for names, _ in each for name, norm in zip(names, next(found).tolist())}
            for each in measured]


def place_of(site: str, hosts: list[str]) -> str:
    nodes = list(dict.fromkeys(each.partition(".")[0] for each in hosts))
    more = f" and {len(nodes) - NODES_NAMED} more" if len(nodes) > NODES_NAMED else ""
    return f"site {site} (node{'s' * (len(nodes) > 1)} {', '.join(nodes[:NODES_NAMED])}{more})"


def _writes(tensor: torch.Tensor) -> tuple[int, int] | None:
    part = local(tensor)
    return None if part.is_inference() else (part.data_ptr(), part._version)


class Health:
    """check() and give() are collective in the site. They raise FaultySiteError if it must go."""

    def __init__(self, settings: Settings, named: Mapping[str, object], parameters: Tensors, *,
                 group: Group, progress: Progress, notices: Notices, metrics: Metrics,
                 shares_buffers: bool) -> None:
        self._rolls_back, self._named, self._parameters = settings.rolls_back, named, parameters
        self._group, self._progress, self._notices = group, progress, notices
        self._metrics, self._shares_buffers = metrics, shares_buffers
        self._record = Record()
        self.copies: Mapping[str, str] = {}     # of the newest sound round
        self.needs_rollback = False             # equal at all sites
        self._checked: tuple[int, Round] | None = None      # with its step
        self._merged: Measured = []             # the common weights after the outer step
        self._merged_writes: dict[str, object] = {}

    @property
    def has_fault(self) -> bool:
        return bool(self._record.fault)

    def check(self, outer: Outer, last: bool = False) -> None:
        """Afterwards the state is fit for a seal. last: the script may have loaded any weights."""
        record, site, step = self._record, self._group.site, self._progress.step
        models.reshard(site.model)
        ranks = site.share(lambda: self._measure(outer))
        root = math.sqrt(sum(each["elements"] for each in ranks) or 1)
        now = Round(math.hypot(*(each["norm"] for each in ranks)) / root,
                    math.hypot(*(each["common"] for each in ranks)) / root,
                    sum(each["tensors"] for each in ranks), outer.steps * ranks[0]["rate"])
        self._checked = step, now
        has_others = len(self._group.members) > 1
        if damaged := [each for each in ranks if each["damaged"]]:
            raise FaultySiteError(
                f"after step {step}, the common weights of '{damaged[0]['damaged']}' "
                f"have changed by themselves at {self._place(damaged)}. No other site "
                "has got that change. Check that memory.")
        if broken := [each for each in ranks if each["broken"]]:
            fault = f"'{broken[0]['broken']}' is NaN or infinite at {self._place(broken)}"
        elif has_others and not last and record.has_exploded(now):
            times = now.norm / (now.common_norm or record.largest_norm)
            fault = f"the weights have grown {times:.3g} times in one round at {self._place(ranks)}"
        else:
            return
        record.fault = record.fault or f"after step {step}, {fault}"
        if not has_others and not self._rolls_back:
            raise FaultySiteError(f"{record.fault}. {ADVICE}")
        if has_others and record.is_last_strike:
            raise FaultySiteError(
                f"{record.fault}. The site has failed {MOST_STRIKES} rounds in a row, "
                f"and no other site has got those changes. {ADVICE}")
        self._mend(outer)

    def _measure(self, outer: Outer) -> dict[str, Any]:
        own, common, merged = read_norms(
            norms({name: self._parameters[name] for name in outer.common}), norms(outer.common),
            self._merged)
        damaged = [name for name, was in merged.items() if math.isfinite(was)
                   and not math.isclose(common.get(name, was), was, rel_tol=NORM_TOLERANCE)
                   and (writes := _writes(outer.common[name]))
                   and writes == self._merged_writes[name]]
        return {"norm": math.hypot(*own.values()), "common": math.hypot(*common.values()),
                "tensors": len(own), "rate": mending.rate_of(self._named),
                "elements": sum(local(outer.common[name]).numel() for name in own),
                "broken": next((name for name in own if not math.isfinite(own[name])), ""),
                "damaged": next(iter(damaged), ""), "node": socket.gethostname()}

    def _place(self, ranks: list[dict[str, Any]]) -> str:
        return place_of(self._group.name, [each["node"] for each in ranks])

    def _mend(self, outer: Outer) -> None:
        site, record = self._group.site, self._record
        outer.drop_steps()
        if isinstance(outer, LateOuter):
            outer.drop_residual()
        spoiled = next(filter(None, site.share(lambda: mending.mend(
            site.model, self._named, outer, copies=self.copies,
            shares_buffers=self._shares_buffers))), "")
        if spoiled and not self._rolls_back:
            raise FaultySiteError(
                f"{record.fault}. No other site has got that change, but Viaduct cannot "
                f"take it out of '{spoiled}' without `train.on_spike: rollback`. "
                f"{ADVICE}")
        record.is_beyond_mending |= bool(spoiled)

    def give(self, outer: Outer, last: bool) -> tuple[str, bool] | None:
        """Ends the round. For the note: its fault, and whether that needs a rollback."""
        record = self._record
        if last or not self._checked or self._checked[0] != self._progress.step:
            self.check(outer, last)
        assert self._checked
        (_, now), self._checked = self._checked, None
        if not record.fault:
            record.note_sound(now)
            return None
        self._mend(outer)       # it may have trained on since the check
        self._metrics.take_window()     # those losses are no spike
        told = record.fault, record.is_beyond_mending
        record.fault, record.is_beyond_mending = "", False
        return told

    def hear(self, result: Result) -> None:
        """Before the outer step."""
        faults = result.faults
        has_sound = len(faults) < len(result.sites)
        self._record.note_merge(self._group.name in faults, has_sound)
        if not has_sound and not self._rolls_back:
            raise TrainingError(
                f"{next(iter(faults.values()))[0]}, and no site has a sound round. "
                "Lower the learning rate, or set `train.on_spike: rollback`.")
        self.needs_rollback |= not has_sound or any(needs for _, needs in faults.values())
        if self._group.name in faults and self._group.site.rank == 0:
            self._notices.tell("round_dropped", (
                f"{faults[self._group.name][0]}. No other site has got that change. The site skips "
                "the samples of that round, and its optimizer begins again"))

    def note_merged(self, outer: Outer) -> None:
        """Until the next outer step, only bad memory changes the common weights without a write."""
        self._merged, self._checked = norms(outer.common), None
        self._merged_writes = {name: _writes(each) for name, each in outer.common.items()}

    def note_rollback(self) -> None:
        self.needs_rollback, self._merged, self._checked = False, [], None
        self._record.calm_rounds = 0

    def state_dict(self) -> dict[str, Any]:
        return {"record": dict(vars(self._record)), "copies": dict(self.copies),
                "needs_rollback": self.needs_rollback}

    def load_state_dict(self, state: Mapping[str, Any], is_own: bool) -> None:
        """is_own: of this site. Earlier releases have saved none."""
        record = Record(**state.get("record", {}))
        self._record = record if is_own else dataclasses.replace(record, strikes=0)
        self.copies = state.get("copies", {})
        self.needs_rollback = self._rolls_back and state.get("needs_rollback", False)
        self._merged, self._checked = [], None
