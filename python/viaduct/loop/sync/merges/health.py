"""With local steps: a site checks its round before it seals and gives it.

A faulty site returns to the common weights, and gives a change of zero with a weight of zero. Its
note says so. Seals, the journal and the servers see an ordinary round.

A script may make its weights grow. So such a site gives its change, and all judge it by the notes.
If it was a fault, the round is void: nobody applies its sum.
"""
from __future__ import annotations

import dataclasses
import math
import socket
from collections.abc import Mapping
from typing import Any, NoReturn

import torch

from ....common.local_steps.late_outer import LateOuter
from ....common.local_steps.outer import Outer
from ....common.local_steps.watch import Measured, norms
from ....common.settings import Settings
from ....common.tensors import hashes
from ....common.tensors.inventory import Inventory
from ....common.tensors.likeness import on_host
from ....common.tensors.local_shards import local, reshard
from ....errors import FaultySiteError, TrainingError
from ...notices import Notices
from ...progress import Progress
from ...state import statistics
from ..counts.metrics import Metrics
from ..exchange.group import Group, Result, Tensors
from ..notes import ReaderFields
from ..sites.health_policy import MOST_STRIKES, Record, Report, Round, outliers
from ..sites.roster import DROP, VOID, Roster
from . import mending
from .writes import Writes

NODES_NAMED = 4
NORM_TOLERANCE = 1e-3       # another number of threads adds in another order
ADVICE = "Check the site's data and GPUs, or lower the learning rate."


def read_norms(*measured: Measured) -> list[dict[str, float]]:
    """With one wait for a GPU."""
    found = iter(on_host([values for each in measured for _, values in each]))
    return [{name: norm for names, _ in each for name, norm in zip(names, next(found).tolist())}
            for each in measured]


def without_overflow(found: Mapping[str, float], tensors: Tensors) -> dict[str, float]:
    """A mask of -1e30 is finite, but its square in 32 bits is not."""
    return {name: math.sqrt(hashes.sum_of_squares(local(tensors[name]).detach()))
            if math.isinf(norm) else norm for name, norm in found.items()}


def statistics_of(model: torch.nn.Module, named: Mapping[str, object]) -> Tensors:
    """Returns the running averages of this rank's norm layers and optimizers."""
    inventory = Inventory(model, named)
    return statistics.of(inventory.parameters, inventory.buffer_tensors(),
                         mending.optimizers_in(named).values(), model.modules())


def first_not_finite(found: Mapping[str, float], tensors: Tensors) -> str:
    """Names a tensor that is NaN or infinite, or returns nothing. found: their norms."""
    exact = without_overflow(found, tensors)
    return next((name for name in tensors if not math.isfinite(exact.get(name, 0))), "")


def exploded_sites(merge: Result, overrules: bool, roster: Roster) -> list[str]:
    """If there are any, the round is void. Pure."""
    told = {site: merge.readers[f"{site}/0"] for site in merge.sites}
    dropped, found, step = merge.faults, [], next(iter(merge.sites.values())).fields["step"]
    grown = [site for site, each in told.items() if "grown" in each]
    if dropped and len(dropped) + len(grown) == len(told):
        return grown        # the run diverges
    if overrules:
        found = outliers({site: Report(*each["round"]) for site, each in told.items()
                          if site not in dropped}, grown)
    return [site for site in grown if site in found or roster.recorded(VOID, site, step - 1, step)]


def send_away(group: Group, roster: Roster, text: str) -> NoReturn:
    """Collective. In a replay the site stays, for it may stand for its replacement."""
    if roster.loses(group.name):
        group.drop_out()
    raise FaultySiteError(text)


def is_void(judged: Result) -> bool:
    return any("grown" in each and "fault" in each for each in judged.readers.values())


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
                 roster: Roster, writes: Writes, shares_buffers: bool) -> None:
        self._roster, self._writes, self._overrules = roster, writes, settings.overrules
        self._rolls_back, self._named, self._parameters = settings.rolls_back, named, parameters
        self._group, self._progress, self._notices = group, progress, notices
        self._metrics, self._shares_buffers = metrics, shares_buffers
        self._record = Record()
        self.copies: Mapping[str, str] = {}     # of the newest sound round
        self.needs_rollback = False             # equal at all sites
        self._checked: tuple[int, Round, str] | None = None     # with its step, and its growth
        self._grown: Round | None = None        # until the verdict; no seal lies before that
        self._asked = 0                         # sites that have begun the round that is given
        self._is_replay = False                 # only the recorded run had the fault to mend
        self._merged: Measured = []             # the common weights after the outer step
        self._merged_writes: dict[str, object] = {}

    @property
    def has_fault(self) -> bool:
        return bool(self._record.fault)

    def check(self, outer: Outer, last: bool = False, only_weights: bool = False) -> None:
        """Makes the state fit for a seal. last: the script may have loaded any weights."""
        record, site, step = self._record, self._group.site, self._progress.step
        reshard(site.model)
        ranks = site.share(lambda: self._measure(outer, only_weights))
        root = math.sqrt(sum(each["elements"] for each in ranks) or 1)
        now = Round(math.hypot(*(each["norm"] for each in ranks)) / root,
                    math.hypot(*(each["common"] for each in ranks)) / root,
                    sum(each["tensors"] for each in ranks), outer.steps * ranks[0]["rate"])
        self._checked = step, now, ""
        has_others = len(self._group.members) > 1
        recorded = self._roster.recorded(DROP, self._group.name, step - outer.steps, step)
        if damaged := [each for each in ranks if each["damaged"]]:
            self._send_away(
                f"after step {step}, the common weights of '{damaged[0]['damaged']}' "
                f"have changed by themselves at {self._place(damaged)}. No other site "
                "has got that change. Check that memory.")
        if broken := [each for each in ranks if each["broken"]]:
            fault = f"'{broken[0]['broken']}' is NaN or infinite at {self._place(broken)}"
        elif recorded and not record.fault:
            fault = f"the recorded run had a fault at {self._place(ranks)}"
            self._is_replay = True
        else:
            if has_others and not last and record.has_exploded(now):
                times = now.norm / (now.common_norm or record.largest_norm or 1)
                self._checked = step, now, (f"after step {step}, the weights have grown {times:.3g}"
                                            f" times in one round at {self._place(ranks)}")
            return
        if not record.fault:
            record.fault, record.fault_step = f"after step {step}, {fault}", recorded or step
        if not has_others and not self._rolls_back:
            self._send_away(f"{record.fault}. {ADVICE}")
        if has_others and record.is_last_strike:
            self._strike_out()
        self._mend(outer)

    def _send_away(self, text: str) -> NoReturn:
        send_away(self._group, self._roster, text)

    def _strike_out(self) -> NoReturn:
        self._send_away(
            f"{self._record.fault}. The site has failed {MOST_STRIKES} rounds in a row, "
            f"and no other site has got those changes. {ADVICE}")

    def _measure(self, outer: Outer, only_weights: bool) -> dict[str, Any]:
        averages = (statistics_of(self._group.site.model, self._named)
                    if self._rolls_back and not only_weights else {})
        own, common, merged, of_averages = read_norms(
            norms({name: self._parameters[name] for name in outer.common}), norms(outer.common),
            self._merged, norms(averages))
        damaged = [name for name, was in merged.items() if math.isfinite(was)
                   and not math.isclose(common.get(name, was), was, rel_tol=NORM_TOLERANCE)
                   and (writes := _writes(outer.common[name]))
                   and writes == self._merged_writes[name]]
        own = without_overflow(own, self._parameters)
        common = without_overflow(common, outer.common)
        return {"norm": math.hypot(*own.values()), "common": math.hypot(*common.values()),
                "tensors": len(own), "rate": mending.rate_of(self._named),
                "elements": sum(local(outer.common[name]).numel() for name in own),
                "broken": first_not_finite(own | of_averages, {**self._parameters, **averages}),
                "damaged": next(iter(damaged), ""), "node": socket.gethostname()}

    def _place(self, ranks: list[dict[str, Any]]) -> str:
        return place_of(self._group.name, [each["node"] for each in ranks])

    def _mend(self, outer: Outer) -> None:
        site, record = self._group.site, self._record
        if isinstance(outer, LateOuter):
            outer.drop_residual()
        with self._writes.ignored():
            outer.drop_steps()
            spoiled = next(filter(None, site.share(lambda: mending.mend(
                site.model, self._named, outer, copies=self.copies,
                shares_buffers=self._shares_buffers, is_replay=self._is_replay))), "")
        self._is_replay = False
        if spoiled and not self._rolls_back:
            self._send_away(
                f"{record.fault}. No other site has got that change, but Viaduct cannot "
                f"take it out of '{spoiled}' without `train.on_spike: rollback`. "
                f"{ADVICE}")
        record.is_beyond_mending |= bool(spoiled)

    def give(self, outer: Outer, last: bool) -> ReaderFields:
        """Ends the round. The fields are for its note."""
        record = self._record
        if last or not self._checked or self._checked[0] != self._progress.step:
            self.check(outer, last)
        assert self._checked
        (step, now, growth), self._checked = self._checked, None
        fields: ReaderFields = {"round": Report(0.0 if record.fault else now.norm,
                                                self._writes.count, record.fault_step)}
        self._writes.restart()
        self._asked = len(self._group.members)
        if record.fault:
            self._mend(outer)       # it may have trained on since the check
            self._metrics.take_window()     # those losses are no spike
            fields["fault"] = record.fault, record.is_beyond_mending
            record.fault, record.is_beyond_mending = "", False
        elif growth or self._roster.recorded(VOID, self._group.name, step - outer.steps, step):
            self._grown, self._is_replay = now, not growth
            fields["grown"] = growth or f"after step {step}, the recorded run had a fault"
        else:
            record.note_sound(now)
        return fields

    def judge(self, result: Result) -> Result:
        """Before the outer step. It adds the faults that only all notes together show."""
        step = next(iter(result.sites.values())).fields["step"]
        for site in result.faults:
            report = Report(*result.readers[f"{site}/0"]["round"])
            self._roster.note(report.fault_step, DROP, [site])
        found = exploded_sites(result, self._overrules, self._roster)
        if found:
            self._roster.note(step, VOID, found)
        if self._grown and self._group.name not in found:
            self._tell_doubt(result)
            self._record.note_sound(self._grown)
            self._grown = None
        result = result._replace(readers={
            who: {**each, "fault": (each["grown"], False)} if who.rpartition("/")[0] in found
            else each for who, each in result.readers.items()})
        self._hear(result)
        return result

    def _tell_doubt(self, result: Result) -> None:
        """Of this site's growth, which counts."""
        name = self._group.name
        if self._group.site.rank == 0 and name in exploded_sites(result, True, self._roster):
            self._notices.tell("weights_grew", (
                f"{result.readers[f'{name}/0']['grown']}. All sites merge that change. Unless the "
                "script has made it, check the site's GPUs, and resume from an earlier checkpoint "
                "with `train.on_spike: rollback`"))

    def _hear(self, result: Result) -> None:
        faults = result.faults
        has_sound = len(faults) < len(result.sites)
        self._record.note_merge(self._group.name in faults, has_sound)
        # If a site has just gone, the next round shows whether the fault lasts.
        if not has_sound and not self._rolls_back and len(faults) >= self._asked:
            raise TrainingError(
                f"{next(iter(faults.values()))[0]}, and no site has a sound round. "
                "Lower the learning rate, or set `train.on_spike: rollback`.")
        self.needs_rollback |= self._rolls_back and (
            not has_sound or any(needs for _, needs in faults.values()))
        if self._group.name in faults and self._group.site.rank == 0:
            skips = "All sites skip" if is_void(result) else "It skips"
            self._notices.tell("round_dropped", (
                f"{faults[self._group.name][0]}. No other site has got that change. The site's "
                f"optimizer begins again. {skips} the samples of that round"))

    def mend_void(self, outer: Outer, judged: Result) -> None:
        """After the outer step of a void round. With overlap, the next round has begun."""
        record, grown, self._grown = self._record, self._grown, None
        if grown:
            record.fault, _ = judged.faults[self._group.name]
            record.fault_step = self._progress.step
            if record.strikes >= MOST_STRIKES:
                self._strike_out()
            self._mend(outer)
            self._metrics.take_window()
            if not (outer.steps or record.is_beyond_mending):
                record.fault = ""
        elif isinstance(outer, LateOuter):      # averages may have crossed inside that round
            with self._writes.ignored():
                mending.mend_companions(self._group.site.model, self._named, outer, copies={},
                                        shares_buffers=True, is_replay=False)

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
