"""With local steps: merges what changes beside the trained weights.

A copy, such as a master weight, moves with its weight, and does not cross the link. An optimizer's
twins, and parameters without a gradient, are averaged at each merge. Other twins do not act on the
weights, so they wait until the script may read them: the end of an epoch, of a loop or of the run.
Those in `state` are merged only if trail.py has seen that they are averages, or of one step.

No list of optimizer classes decides, because scripts bring their own. A twin does not move with its
weight: an average would get each outer step at once, and a point of reference would drift. A mean
of moving averages in each round would send eight times as much as the weights in int4.

Often only rank 0 updates an average. So a site counts in a mean only if it has changed the tensor
since the last one.
"""
from __future__ import annotations

import contextlib
import hashlib
import json
import math
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

import torch

from ....common.local_steps.outer import Outer
from ....common.settings import Settings
from ....common.tensors import likeness
from ....common.tensors.companions import BUFFERS, Companions
from ....common.tensors.local_shards import is_distributed, local
from ....common.tensors.trail import AVERAGE, OTHER
from ...mesh import param_views
from ...notices import Notices
from ...state.frozen import Frozen
from ..communicator import Communicator
from ..equality import by_notes
from ..equality.buffers import Buffers
from ..equality.by_notes import Table
from ..exchange.group import Group, Result, Tensors

EACH_MERGE, PAUSE, END, NAMED = range(4)    # when a tensor is merged; or it only gets a notice
STATE = ("state/", f"{BUFFERS}state/")
TOLD_ELEMENTS = 1 << 20
TOLD_SHARE = 0.1        # of the trained elements, if it crosses beside each merge


class Look(NamedTuple):
    """What a rank has found at the end of a round."""

    copies: dict[str, str]      # with the name of their weight
    value: object               # for its note
    wrapped: set[str]           # weights that a wrapper of their optimizer writes
    doubtful: set[str]          # copies that may be snapshots of the round's last step
    buffers: dict[str, list[str]]   # of copied modules, with their origins

    def copies_of_all(self, result: Result) -> dict[str, str]:
        """Without the snapshots that only some sites have just taken."""
        lists = [set(each[2] if each else ()) for each in by_notes.values_of(result).values()
                 ] if self.doubtful else []
        return {name: weight for name, weight in self.copies.items()
                if name not in self.doubtful or all(_short(name) in each for each in lists)}


class _Sorted(NamedTuple):
    companions: Companions
    alike: likeness.Likeness
    times: dict[str, int]       # of the whole site
    hashes: dict[str, int]
    origins: dict[str, list[str]]   # of this rank's tensors that are merged only with evidence
    equal: list[int]            # short names of the site's tensors that may be copies


class Followers:
    """All methods but copies(), moving() and spared() are collective."""

    def __init__(self, settings: Settings, named: Mapping[str, object], parameters: Tensors, *,
                 frozen: Frozen, buffers: Buffers, group: Group, comm: Communicator,
                 notices: Notices, check: Callable[[Mapping[str, object]], None] | None) -> None:
        """check: refuses named state that must not leave the site."""
        self._check, self._overlap = check, settings.overlap
        self._across, self._named, self._parameters = settings.across, named, parameters
        self._frozen, self._buffers, self._notices = frozen, buffers, notices
        self._site, self._group, self._comm = group.site, group, comm
        self._told: set[str] = set()
        #: Finds the script's variables outside `state` that resemble these weights.
        self.find_unnamed: Callable[[Tensors], Tensors] | None = None
        self._unnamed: dict[int, str] = {}      # by their short names

    def _find(self, common: Tensors) -> tuple[Companions, likeness.Likeness]:
        companions = Companions(self._site.model, self._named, common)
        return companions, likeness.Likeness(companions, common)

    def copies(self, common: Tensors) -> dict[str, str]:
        """Of the weights that `common` names, which has their values at the last merge."""
        return self._find(common)[1].copies

    @contextlib.contextmanager
    def moving(self, copies: Mapping[str, str]) -> Iterator[None]:
        """Around a change of the weights. Each copy keeps its distance, which has its low bits."""
        if not copies:
            yield
            return
        companions = Companions(self._site.model, self._named, ())
        rows = [(local(each), weight := local(self._parameters[copies[name]]),
                 each.element_size() >= weight.element_size() and not name.startswith(BUFFERS))
                for name, each in companions.tensors(copies).items()]
        masters = [likeness.agree(copy, weight).all() for copy, weight, _ in rows]
        with torch.inference_mode():
            for copy, weight, _ in (row for row in rows if row[2]):
                copy.sub_(weight.to(copy.device))
        yield
        with torch.inference_mode():
            for (copy, weight, has_distance), is_master in zip(rows, masters):
                new = weight.to(copy)
                if has_distance:    # the low bits of a large weight may exceed those of a small one
                    fits = likeness.agree(copy.add_(new), weight) | ~is_master
                    new = torch.where(fits, copy, new)
                copy.copy_(new)
        companions.keep(copies)

    def begin(self, outer: Outer, anew: bool = False) -> None:
        """Changes count from here, unless the site goes on from a state of its own."""
        if not self._across:
            return
        companions = Companions(self._site.model, self._named, outer.common)
        parameters = companions.inventory.parameters
        outer.trail.attach(companions.found, parameters)
        if self._group.name in outer.settled and not anew:
            return
        shapes = {each.shape for each in parameters.values()}
        matrix = min((each.numel() for each in shapes if len(each) > 1), default=math.inf)
        table = by_notes.survey(self._site, {
            name: each for name, (each, _, optimizer, _) in companions.found.items()
            if not optimizer and (each.shape in shapes or (each.dim() == 1 and len(each) > matrix))
        }, self._frozen.unchanged(parameters))
        outer.settled = {self._group.name: {name: row.bits for name, row in table.items()}}
        if not outer.common and any(name.startswith(STATE) for name in table):
            weights = {name: each for name, each in parameters.items() if each.requires_grad
                       and (not name.startswith(STATE) or name not in companions.found
                            or companions.found[name].optimizer)}
            companions, alike = self._find(weights)
            outer.trail.begin(_probed(companions, alike.twins), weights)

    def look(self, outer: Outer, last: bool = False) -> Look:
        """Before the exchange of a merge, or of the last comparison."""
        found = self._sort(outer)
        table = self._table(found, NAMED if last else EACH_MERGE)
        value = [hashlib.sha256(json.dumps(table).encode()).hexdigest()[:16] if table else "",
                 PAUSE in found.times.values(), found.equal, self._hash_unnamed(outer, last)]
        companions = found.companions
        # Saved weights that the script has just loaded are equal too, and must stay.
        copies = {name: weight for name, weight in found.alike.copies.items()
                  if name not in outer.unequal
                  and (companions.found[name].optimizer or not _is_best(name))}
        outer.unequal = found.alike.unequal
        keeping = {each.optimizer for name, each in companions.found.items()
                   if name in outer.twins or name in copies}
        return Look(copies, value if any(value) and self._site.rank == 0 else None,
                    {name for name, optimizer in companions.wrappers.items()
                     if optimizer in keeping},
                    {name for name, each in _of_script(companions, copies).items()
                     if self._across and name in found.alike.shaped and each.tensor.element_size()
                     <= self._parameters[copies[name]].element_size()},
                    {name: its for name, its in found.origins.items() if name.startswith(BUFFERS)})

    def spared(self, outer: Outer, look: Look) -> set[str]:
        """The buffers of a snapshot, which the first site's would not fit."""
        origins = look.buffers
        if origins and self._overlap:       # the script has gone on since the look
            origins = self._review(outer, Companions(self._site.model, self._named, outer.common),
                                   origins)
        return {name[len(BUFFERS):] for name, each in origins.items() if set(each) - {AVERAGE}}

    def follow(self, outer: Outer, result: Result, last: bool = False) -> None:
        """After that exchange. It makes further ones only if the sites differ."""
        outer.trail.mark()
        self._compare_unnamed([each[3] for each in by_notes.values_of(result).values() if each])
        values = [(each or ["", False])[:2] for each in by_notes.values_of(result).values()]
        outer.twins_wait = not last and any(waits for _, waits in values)
        if not last:
            outer.shares = {site: len(note.fields["readers"]) * result.weight(f"{site}/0")
                            for site, note in result.sites.items()}
        if len({bits for bits, _ in values}) > 1:
            self._merge(outer, NAMED if last else EACH_MERGE)

    def _hash_unnamed(self, outer: Outer, last: bool) -> list[tuple[int, str]]:
        """When the steps have passed a power of 4, and at the end."""
        now, before = ((step.bit_length() + 1) // 2
                       for step in (outer.trail.step, max(outer.trail.step - outer.steps, 0)))
        if not self.find_unnamed or not (last or now != before):
            return []
        found = self.find_unnamed({name: self._parameters[name] for name in outer.common})
        # A shard's hash counts only together with those of the other ranks.
        ranks = self._site.share(lambda: list(found))
        table = by_notes.survey(self._site, {
            name: each for name, each in found.items()
            if not is_distributed(each) or all(name in some for some in ranks)}, {})
        self._unnamed = {_short(name): name for name in table}
        return [(_short(name), row.bits) for name, row in table.items()]

    def _compare_unnamed(self, sites: list[list[tuple[int, str]]]) -> None:
        for short, path in self._unnamed.items():
            if len({bits for each in sites for name, bits in each if name == short}) > 1:
                self._tell("copy_not_named", (
                    f"'{path.partition('[')[0].partition('.')[0]}' resembles the weights, and "
                    "differs between the sites. Local steps cannot merge it, and a restart loses "
                    "it. If it is an average of the weights, keep it in state="))

    def settle(self, outer: Outer) -> None:
        """After a round that has ended so that the script can evaluate."""
        if outer.twins_wait:
            outer.twins_wait = False
            self._merge(outer, PAUSE)

    def _sort(self, outer: Outer) -> _Sorted:
        companions, alike = self._find(outer.common)
        if not self._across:
            return _Sorted(companions, alike, {}, {}, {}, [])
        parameters, found = companions.inventory.parameters, companions.found
        hashes = self._frozen.unchanged(parameters)
        # Once a twin, always one: a slow average may fall far behind.
        outer.twins = (outer.twins | alike.twins) & found.keys()
        mirrors = {found[name].group for name in outer.twins}
        mine = {}
        for name, each in found.items():
            if name in alike.copies and each.optimizer:
                mine.update({name: END} if name in parameters else {})
            elif name in parameters:
                waits = name in alike.shaped and each.group in mirrors and not each.optimizer
                mine[name] = PAUSE if waits and name not in hashes else EACH_MERGE
            elif name.startswith(BUFFERS) and self._buffers.are_shared:
                mine.update({} if name[len(BUFFERS):] in self._buffers.names else {name: PAUSE})
            elif name in outer.twins:
                mine[name] = EACH_MERGE if each.optimizer else PAUSE
            elif name in alike.suspects:
                mine[name] = NAMED
        shared = {BUFFERS + name for name in companions.inventory.buffers
                  if name.startswith(STATE) and found.get(BUFFERS + name)
                  and found[BUFFERS + name].group.removeprefix(BUFFERS) in mirrors
                  and self._buffers.are_shared}
        origins = self._review(outer, companions, mine.keys() | shared)
        mine.update({name: PAUSE for name in shared if set(origins.get(name, ())) - {AVERAGE}})
        equal = [_short(name) for name in _of_script(
            companions, alike.shaped - alike.unequal - outer.unequal)]
        ranks = self._site.share(lambda: [mine, equal])
        return _Sorted(companions, alike, _earliest([each[0] for each in ranks]), hashes, origins,
                       sorted({name for each in ranks for name in each[1]}))

    def _review(self, outer: Outer, companions: Companions,
                names: Collection[str]) -> dict[str, list[str]]:
        """Returns the origins of those that need one."""
        twins, parameters = _probed(companions, outer.twins), companions.inventory.parameters
        outer.trail.review(twins, {name: parameters[name] for name in outer.common
                                   if name in parameters})
        return outer.trail.origins(companions.found, _groups(_of_script(companions, names), twins))

    def _table(self, found: _Sorted, time: int) -> Table:
        names = [name for name, its in found.times.items() if its <= time]
        if self._check and (names or time != EACH_MERGE):
            self._check(self._named)        # no seal has seen what the last steps have added
        return by_notes.survey(self._site, found.companions.tensors(names),
                               found.hashes) if names else {}

    def _merge(self, outer: Outer, time: int) -> None:
        found = self._sort(outer)
        companions, table = found.companions, self._table(found, time)
        told = self._compare(outer, found, table)
        listed = {name for each in told for name in each["table"]}
        if any(listed != each["table"].keys() for each in told):    # a site may yet have the rest
            table |= by_notes.survey(self._site, companions.tensors(listed - table.keys()), {})
            told = self._compare(outer, found, table)
        merged, named = decide(told)
        summed = [name for name in merged if all(name in each["sums"] for each in told)]
        if summed:
            self._add_up(companions.tensors(summed), outer.shares)
        by_notes.unite(self._site, {name: merged[name] for name in merged.keys() - summed},
                       companions.tensors(merged), by_notes.across(self._comm, outer.shares),
                       withheld=self._resting(outer, table))
        companions.keep(merged)
        outer.trail.accept(companions.found, merged)
        table |= by_notes.survey(self._site, companions.tensors(merged), {})
        outer.settled = {self._group.name: outer.settled.get(self._group.name, {}) | {
            name: table[name].bits for name in sorted(table.keys() - named)}}
        if time == NAMED and (text := not_merged(told, named)):
            self._tell("state_not_merged", text)
        if taken := [name for name in merged if _origins(name, told)
                     and AVERAGE not in _origins(name, told)]:
            self._tell("snapshot_merged", (
                f"all sites have copied their own weights into '{taken[0]}' inside a round of "
                "local steps, and it has become their mean. That suits a target network. If each "
                "site must keep its copy, put `best` into the entry's name"))
        sizes = {name: math.prod(row.shape) for name, row in merged.items()}
        if time == EACH_MERGE and sum(sizes.values()) > max(
                TOLD_ELEMENTS, TOLD_SHARE * sum(each.numel() for each in outer.common.values())):
            self._tell("state_crosses", (
                f"'{max(sizes, key=sizes.__getitem__)}' changes at each site, and must be merged "
                f"with the weights. So {sum(sizes.values())} more numbers cross the link in each "
                "round, without a codec or overlap. If that is slow, raise sync.between.every"))

    def _resting(self, outer: Outer, table: Table) -> set[str]:
        """Often only rank 0 updates an average. The old values of the others would spoil it."""
        settled = outer.settled.get(self._group.name, {})
        return {name for name, row in table.items() if settled.get(name) == row.bits}

    def _compare(self, outer: Outer, found: _Sorted, table: Table) -> list[dict[str, Any]]:
        resting = self._resting(outer, table)
        ranks = self._site.share(lambda: [
            [name for name in table if name in found.companions.inventory.parameters
             or (name.startswith(BUFFERS) and self._buffers.are_shared)],
            [name for name, row in table.items() if row.is_even and self._fits_sums(name, outer)],
            {name: each for name, each in found.origins.items() if name in table}])
        value = {"table": table, "times": {name: found.times.get(name, NAMED) for name in table},
                 "replicas": sorted({name for each in ranks for name in each[0]}),
                 "sums": sorted({name for each in ranks for name in each[1]} - resting),
                 "origins": {name: sorted({one for each in ranks for one in each[2].get(name, ())})
                             for name in table if any(name in each[2] for each in ranks)},
                 "resting": sorted(resting)}
        result = self._comm.exchange("compare", fields={} if self._site.rank else {"value": value})
        return list(by_notes.values_of(result).values())

    def _fits_sums(self, name: str, outer: Outer) -> bool:
        each = self._parameters.get(name)
        return (each is not None and name in outer.twins and not param_views.is_fixed(each)
                and each.element_size() <= 4 and not each.is_inference())

    @torch.no_grad()
    def _add_up(self, tensors: Tensors, shares: Mapping[str, float]) -> None:
        """Whole models take the way of the gradients, on which all ranks send side by side."""
        share = shares.get(self._group.name, 1.0)
        result = self._comm.exchange("copy", values={
            name: each if share == 1 else local(each).float() * share
            for name, each in tensors.items()})
        if total := sum(shares.get(site, 1.0) for site in result.sites):
            self._group.mean(result, tensors, total)

    def _tell(self, kind: str, text: str) -> None:
        if kind not in self._told and self._site.rank == 0:
            self._told.add(kind)
            self._notices.tell(kind, text)


def _short(name: str) -> int:
    return zlib.crc32(name.encode())


def _is_best(name: str) -> bool:
    """The script has measured just these weights. Only their name tells them from a target's."""
    return name.startswith(STATE) and "best" in name


def _of_script(companions: Companions, names: Collection[str]) -> likeness.Found:
    """Those that belong neither to the model nor to an optimizer."""
    return {name: each for name, each in companions.found.items()
            if name in names and name.startswith(STATE) and not each.optimizer}


def _probed(companions: Companions, twins: Collection[str]) -> likeness.Found:
    """The buffers of a copied module are statistics, and no averages of weights."""
    found = _of_script(companions, twins)
    modules = {BUFFERS + each.group for each in found.values()}
    return {name: each for name, each in found.items()
            if each.group not in modules and likeness.is_real(each.tensor)}


def _groups(tensors: likeness.Found, twins: likeness.Found) -> dict[str, str]:
    """Of those that share a container with twins. Buffers go with their module's parameters."""
    groups = {each.group for each in twins.values()}
    return {name: group for name, each in tensors.items()
            for group in (each.group, each.group.removeprefix(BUFFERS)) if group in groups}


def _has_mean(name: str, told: list[dict[str, Any]]) -> bool:
    """Whether it needs no evidence, or is an average, or a snapshot of one step at all sites."""
    holders = [each for each in told if name in each["table"]]
    origins = [each["origins"].get(name) for each in holders]
    if all(each is None for each in origins):
        return True
    changes = {one for each, some in zip(holders, origins) if name not in each["resting"]
               for one in some or ()}
    return changes == {AVERAGE} or (
        len(changes) == 1 and OTHER not in changes and not _is_best(name)
        and all(each == origins[0] for each in origins))


def _origins(name: str, told: list[dict[str, Any]]) -> set[str]:
    return {one for each in told for one in each["origins"].get(name, ())}


def not_merged(told: list[dict[str, Any]], named: list[str]) -> str:
    """The notice of what differs at the end, or nothing. Pure."""
    snapshots, others = [], []
    for name in named:
        origins = _origins(name, told)
        if not origins or origins & {AVERAGE, OTHER}:
            others.append(name)
        elif any(name in each["table"] and name not in each["resting"] for each in told[1:]):
            snapshots.append(name)      # else only rank 0 keeps it, as under DDP
    return ". ".join([
        *(f"'{name}' has the shape of a weight, and differs between the sites. Local steps do not "
          "merge it, because it was not seen to be an average of the weights. If it belongs to the "
          "model, make it a buffer or a frozen parameter there" for name in others[:1]),
        *(f"'{name}' is a snapshot of other weights at each site, so each keeps its own. For one "
          "result, take it after an epoch's batches, and choose the epoch by run.mean()"
          for name in snapshots[:1])])


def _earliest(lists: list[dict[str, int]]) -> dict[str, int]:
    return dict(sorted((pair for each in lists for pair in each.items()), key=lambda p: -p[1]))


def decide(told: list[dict[str, Any]]) -> tuple[Table, list[str]]:
    """From the values of all sites: what they merge, and what differs but stays. Pure.

    Ranks of one site that disagree on a plain tensor mean different things by its name.
    """
    tables = [by_notes.table_of(each["table"]) for each in told]
    replicas = {name for each in told for name in each["replicas"]}
    changed = {name for each in told for name in each["table"].keys() - each["resting"]}
    merged, named = {}, []
    for name, time in sorted(_earliest([each["times"] for each in told]).items()):
        rows = [table[name] for table in tables if name in table]
        if len({row.bits for row in rows}) == 1 or (time != NAMED and name not in changed):
            continue
        is_one = name in replicas or all(row.is_even for row in rows)
        if time != NAMED and is_one and _has_mean(name, told):
            merged[name] = rows[0]
        elif time != NAMED or is_one:
            named.append(name)
    return merged, named
