"""Exchanges notes and sums among all ranks of all sites that train together.

An exchange first gathers a site, then the sites. A reader is one data rank, such as "cloud/3".
Ranks that hold one model together are one reader.

Each rank owns some chunks of the sum, and connects only to the servers of those chunks. If a few
ranks spoke for the others, they would hold the sums of many ranks, and pass them on once more. A
run has at most 32 servers, because views have 32 slots, and that many servers hold the largest
model.
"""
from __future__ import annotations

import json
import math
import zlib
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import torch

from ....common import timing
from ....common.checkpoint.labels import Members
from ....common.native.link import Totals
from ....common.settings import Settings
from ....common.tensors import devices
from ....errors import EXIT_AGAIN, exit_now
from ...data import source_quotas
from ...mesh.site import Site
from ...mesh.sums import Sums
from .. import notes
from ..notes import FOLLOW, LEAVE, MEET, RETELL, Note, ReaderFields
from . import dense_exchange
from .early_delivery import EarlyDelivery
from .exchanges import Exchanges, Share, Sum
from .topk_exchange import CODED, TopKExchange

Tensors = Mapping[str, torch.Tensor]
WEIGHTED = ("average", "merge", CODED)      # kinds whose sums have the shares of data.sources
# What the script does when it makes an exchange of each kind.
CALLS = {"first": "calls run.average()", "average": "calls run.average()",
         "gather": "calls run.mean() or run.gather()", "agree": "asks for a batch",
         "merge": "ends a round of local steps", CODED: "ends a round of local steps",
         "compare": "is at the start", RETELL: "is at the start",
         "copy": "is at the start", "last": "calls run.leave()", LEAVE: "calls run.leave()"}


class Result(NamedTuple):
    """Holds the result of an exchange."""

    sites: dict[str, Note]                  # that took part
    readers: dict[str, ReaderFields]        # what each of their readers told
    used: list[str]                         # parameters for which somebody gave a value
    sum: Sum | None                         # None: the values have not left this site
    newcomers: bool = False                 # some site waits for a meeting
    base_asked: bool = False                # one that follows needs a checkpoint

    def weight(self, reader: str) -> float:
        """Returns a reader's weight in the sum.

        The shares of data.sources, or unequal batches, make it other than 1.
        """
        return float(self.sites[reader.rpartition("/")[0]].fields.get("weight", 1))

    @property
    def total_weight(self) -> float:
        """Returns the weight of all readers together, or 1 if they have none.

        If all sites are faulty, the sum is zero, and so is its mean.
        """
        return sum(map(self.weight, self.readers)) or 1.0

    @property
    def divisor(self) -> float:
        """Returns the number by which a sum of gradients is divided."""
        counts = [fields.get("count") for fields in self.readers.values()]
        if all(count is None for count in counts):
            return self.total_weight
        if any(count is None or not count >= 0 for count in counts):
            raise ValueError("run.average: all ranks must give count=, a number from 0, or none "
                             f"may; they gave {counts}.")
        return sum(self.weight(who) * (count or 0)
                   for who, count in zip(self.readers, counts)) or 1.0

    @property
    def weighting(self) -> object:
        """Returns the facts that decide the readers' weights.

        While they stay the same, no sum has to be made again with other weights.
        """
        return [(who, self.weight(who), each.get("count") is None,
                 [loader.get("portion") for loader in each.get("loaders", ())])
                for who, each in self.readers.items()]

    @property
    def faults(self) -> dict[str, tuple[str, bool]]:
        """Returns the faults of the sites that have dropped their round."""
        return {who.rpartition("/")[0]: fault for who, each in self.readers.items()
                if (fault := each.get("fault"))}


class Pending(NamedTuple):
    """Describes an exchange that give() has begun, and take() will finish."""

    note: Note              # of this site
    round: int | None       # None: it stays inside the site


def _check_alike(calls: Mapping[str, Note]) -> None:
    places = {(note.kind, note.fields["step"]): who for who, note in calls.items()}
    if len(places) > 1:
        told = ", but ".join(f"{who} {CALLS.get(kind, kind)} in step {step + 1}"
                             for (kind, step), who in places.items())
        raise RuntimeError(
            f"the ranks take different paths through the script: {told}. All must make the same "
            "calls of `run`. Decide by values that all have, as in `loss = run.mean(loss)`, and "
            "name each counter in state=.")


class Group:
    """Makes this rank's exchanges with its site and with the other sites.

    `exchanges` is None outside a run.
    """

    def __init__(self, settings: Settings, site: Site, members: Members, *, names: Iterable[str],
                 sums: Sums, topk: TopKExchange | None, exchanges: Exchanges | None) -> None:
        """Learns the parameter names of all ranks of the site.

        It is collective. names: of this rank's parameters.
        """
        self.site, self.name, self.sums = site, settings.site, sums
        self._across, self._sources = settings.across, settings.sources
        self._awaited_source = settings.awaited_source
        self._exchanges, self._topk = exchanges, topk
        self._early: EarlyDelivery | None = None    # of gradients, from give() to mean()
        self._weighting: object = None              # of the last such sum
        self.reader = f"{self.name}/{site.data_rank}"
        self.members: Members = []
        self.readers: list[str] = []
        self.sample_weights: Mapping[str, float] = {}       # by site, if their batches differ
        self.loss_samples = 0.0     # that give a loss the weight 1. 0: each loss has that weight
        self._planned = {name: size for name, size in zip(settings.sites, settings.ranks) if size}
        self.set_members(members)
        held = site.gather(json.dumps(list(names)).encode())
        self.stage = f"{zlib.crc32(held[site.rank]):x}"     # equal where the parameters are
        self._names = sorted({name for each in held for name in json.loads(each)})
        self._bit = {name: 1 << i for i, name in enumerate(self._names)}

    def set_members(self, members: Members) -> None:
        self.members = [(name, size) for name, size in members]     # a label has lists
        self.readers = [f"{name}/{i}" for name, size in members for i in range(size)]

    @property
    def leads(self) -> bool:
        """Returns whether this is the first site, whose weights and buffers count."""
        return bool(self.members[0][0] == self.name)

    @property
    def lacks_sites(self) -> bool:
        return len(self.members) < len(self._planned)

    @property
    def planned_readers(self) -> int:
        """Returns the number of readers with all sites of the spec.

        One that is away is taken to divide a model as this one.
        """
        away = {name: max(ranks * self.site.data_size // self.site.size, 1)
                for name, ranks in self._planned.items()}
        return sum({**away, **dict(self.members)}.values())

    def weight_of(self, site: str) -> float:
        """Returns the weight that each reader of this site has in the next sum."""
        if not self._sources:
            return self.sample_weights.get(site, 1.0)
        return float(source_quotas.parts(self._sources, self.members)[site].weight)

    def loss_factor(self, site: str, fields: ReaderFields) -> float | None:
        """Returns the factor of a reader's losses. None: their mean counts by its samples."""
        if self._sources:
            return self.weight_of(site) if site in dict(self.members) else None
        return None if self.loss_samples and "counted" not in fields else 1.0

    def _weighted_loss(self, fields: ReaderFields) -> tuple[float, float]:
        total, weight = fields.get("loss") or (0.0, 0.0)
        if (factor := self.loss_factor(self.name, fields)) is None:
            factor = fields["samples"] / self.loss_samples / weight or 1.0
        return factor * total, factor * weight

    def give(self, mine: Note, values: Tensors, totals: Totals | None) -> Pending:
        """Begins an exchange with this rank's note and values.

        It is collective. With the kind CODED, `values` keep what does not cross.
        mine: "kind", "step", and ReaderFields. totals None: the exchange stays inside the site.
        """
        early, self._early = self._early, None
        if early and early.delivered and mine.kind == "average":    # the gradients are gone
            print("viaduct: starts again: the sites' batches changed during a sum", flush=True)
            exit_now(EXIT_AGAIN)
        used = sum(self._bit[name] for name in values)
        note = self._of_site(Note({**mine.fields, "reader": self.site.data_rank,
                                   "used": f"{used:x}"}, mine.data))
        if totals is None or self._exchanges is None:
            return Pending(note, None)
        exchanges, readers = self._exchanges, note.fields["readers"]
        while devices.fallbacks:
            exchanges.link.notice("gpu_fallback", 0, devices.fallbacks.pop())
        # A count weighs the samples already.
        weight = 1.0 if "count" in readers[0] and not self._sources else self.weight_of(self.name)
        if "fault" in readers[0]:
            weight = 0.0
        if weight != 1 and note.kind in WEIGHTED:
            note = Note({**note.fields, "weight": weight}, note.data)
        losses = [self._weighted_loss(each) for each in readers if each.get("loss") and weight]
        totals = totals._replace(samples=sum(fields.get("samples", 0) for fields in readers),
                                 loss_sum=sum(loss[0] for loss in losses),
                                 weight=sum(loss[1] for loss in losses),
                                 lr=readers[0].get("lr", math.nan))
        if not self._across:     # the round only commits the step
            exchanges.exchange(Note({"kind": note.kind}), totals)
            return Pending(note, None)
        names, copies = self._used(int(note.fields["used"], 16)), note.kind == "copy"

        def fill() -> Share:
            return dense_exchange.collect(self.sums, exchanges, values, names=names, raw=copies,
                                          scale=1.0 if copies else weight * self.site.data_size)

        if note.kind == CODED:      # also if the round is committed, for the sake of `values`
            assert self._topk
            chunks = self._topk.encode(exchanges, values, names)
            exchanges.give(note, totals, lambda: Share(chunks), coded=True)
        else:
            exchanges.give(note, totals, fill if names else None, raw=copies)
        if (note.kind == "average" and names and self.sums.on_gpus
                and exchanges.round == exchanges.version):
            self._early = EarlyDelivery(self.site, self.sums, exchanges, values, names)
        return Pending(note, exchanges.round)

    def drop_out(self, why: str = "the recorded run has lost this site here") -> None:
        assert self._exchanges
        self._exchanges.drop_out(why)

    def fetch_meanwhile(self) -> None:
        """Lets the sum arrive after give(), while the script computes."""
        if self._exchanges:
            self._exchanges.fetch_meanwhile()

    def take(self, pending: Pending) -> Result:
        """Waits for the other sites, and returns the result. It is collective."""
        if pending.round is None or self._exchanges is None:
            return self._result({self.name: pending.note}, None)
        if self._early and self._weighting:
            self._deliver_early(self._early)
        return self.result_of(self._exchanges.take())

    def _deliver_early(self, early: EarlyDelivery) -> None:
        if total := early.await_notes():
            guess = self._result({name: each for name, each in total.notes.items()
                                  if each.kind == "average"}, total)
            if guess.weighting == self._weighting:
                early.deliver(total, 1 / guess.divisor)

    def result_of(self, total: Sum) -> Result:
        sites = {name: each for name, each in total.notes.items()
                 if each.kind not in (MEET, FOLLOW)}
        _check_alike({f"site {name}": each for name, each in sites.items()})
        # The run makes no round without such a source, so its site cannot follow.
        here = total.notes if self._awaited_source(sites) else notes.without_followers(total.notes)
        return self._result(sites, total)._replace(
            newcomers=len(sites) < len(here),
            base_asked=any(each.fields.get("asks") for each in total.notes.values()))

    def again(self, pending: Pending, result: Result) -> Result:
        """Returns the result with a sum that outlasts further exchanges, until the next seal.

        It is collective.
        """
        if pending.round is None or self._exchanges is None:
            return result
        return result._replace(sum=self._exchanges.stored(pending.round))

    def mean(self, result: Result, values: Tensors, divisor: float) -> dict[str, torch.Tensor]:
        """Returns the sum over all readers, divided by `divisor`.

        It is collective, and writes into `values` where they have the name.
        """
        if result.sum is None or self._exchanges is None:
            return self.sums.average(values, self.site.data_size / divisor, result.used)
        kind = next(iter(result.sites.values())).kind
        if self._topk and kind == CODED:
            readers = {name: len(note.fields["readers"]) * note.fields.get("weight", 1)
                       for name, note in result.sites.items()}
            return self._topk.deliver(self._exchanges, result.sum, readers, into=values,
                                      scale=1 / divisor, names=result.used)
        early, self._early = self._early, None
        if early:
            self._weighting = result.weighting
            return early.finish(result.sum, 1 / divisor, result.used)
        return dense_exchange.deliver(self.sums, self._exchanges, result.sum, into=values,
                                      scale=1 / divisor, names=result.used, raw=kind == "copy")

    @timing.part("sums")
    def _of_site(self, mine: Note) -> Note:
        ranks = [notes.decode(data)[0] for data in self.site.gather(notes.encode([mine]))]
        _check_alike({f"rank {i}": note for i, note in enumerate(ranks)})
        readers: list[dict[str, Any]] = [{} for _ in range(self.site.data_size)]
        used, buffers = 0, []
        for fields in (dict(note.fields) for note in ranks):
            used |= int(fields.pop("used"), 16)
            buffers += fields.pop("buffers", [])
            reader = readers[fields.pop("reader")]
            if fields.get("pace") and "pace" in reader:     # each rank has limits of its own
                wanted, most = zip(reader["pace"], fields["pace"])
                reader["pace"] = [max(wanted), min(most)]
            if "rates" in fields:
                reader["rates"] = {**fields["rates"], **reader.get("rates", {})}
            # Of a pipeline, only the last stage knows the loss.
            for key, value in fields.items():
                if value is not None and key not in ("kind", "step", "first"):
                    reader.setdefault(key, value)
        return Note({"kind": mine.kind, "step": mine.fields["step"], "used": f"{used:x}",
                     "buffers": buffers, "readers": readers, "first": ranks[0].fields.get("first")},
                    b"".join(note.data for note in ranks))

    def _used(self, bits: int) -> list[str]:
        return [name for name, bit in zip(self._names, reversed(f"{bits:b}")) if bit == "1"]

    def _result(self, sites: dict[str, Note], total: Sum | None) -> Result:
        used = 0
        for note in sites.values():
            used |= int(note.fields["used"], 16)
        return Result(sites, {f"{name}/{i}": fields for name, note in sites.items()
                             for i, fields in enumerate(note.fields["readers"])},
                     self._used(used), total)
