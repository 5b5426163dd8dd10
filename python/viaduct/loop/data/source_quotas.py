"""How the sites divide the sources of data.sources. A pure core, equal at all readers.

Every rank has the same batch size. A site's part says which fraction of its batch comes from each
source, and how much each of its ranks weighs. The weights are 1 wherever the shares allow that.

A site with a large share gets a weight instead of larger batches, which may not fit its GPUs. The
expected gradient is the same. A site's ranks have one weight, because FSDP adds up their gradients
before run.average().
"""
from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Mapping, Sequence
from fractions import Fraction
from typing import Any, NamedTuple

from ...common.settings import DataSource

Group = tuple[str, ...]     # the sites that may read some sources
Flows = dict[Group, dict[str, Fraction]]
GOLDEN = Fraction(0x9E3779B97F4A7C15, 1 << 64)      # its multiples spread evenly modulo 1


class Part(NamedTuple):
    """Of one site."""

    weight: Fraction
    mix: dict[str, Fraction]        # by source; the sum is 1


def _loads(demand: Mapping[Group, Fraction], ranks: Mapping[str, int]) -> dict[str, Fraction]:
    """Each site's part of the gradient, as even per rank as possible. The set of sites with the
    most that only it can read gets just that, and so on with the rest."""
    loads: dict[str, Fraction] = {}

    def per_rank(sites: Group) -> Fraction:
        forced = sum(share for group, share in demand.items() if set(group) <= {*sites, *loads})
        return Fraction(forced - sum(loads.values())) / sum(ranks[site] for site in sites)

    while rest := [site for site in ranks if site not in loads]:
        densest = max((sites for size in range(len(rest), 0, -1)
                       for sites in itertools.combinations(rest, size)), key=per_rank)
        loads.update({site: per_rank(densest) * ranks[site] for site in densest})
    return loads


def _relief(flows: Flows, excess: Mapping[str, Fraction]) -> list[tuple[str, Group, str]]:
    """The shortest chain of hand-overs from a site with too much to one with too little."""
    paths: dict[str, list[tuple[str, Group, str]]] = {s: [] for s in excess if excess[s] > 0}
    queue = list(paths)
    for giver in queue:
        if excess[giver] < 0:
            return paths[giver]
        for group, flow in flows.items():
            for taker in group if flow.get(giver) else ():
                if taker not in paths:
                    paths[taker] = [*paths[giver], (giver, group, taker)]
                    queue.append(taker)
    return []


def _flows(demand: Mapping[Group, Fraction], ranks: Mapping[str, int],
           loads: Mapping[str, Fraction]) -> Flows:
    """They begin in proportion to the ranks, so that sites get similar mixes."""
    flows = {group: {site: share * ranks[site] / sum(ranks[each] for each in group)
                     for site in group} for group, share in demand.items()}
    while True:
        excess = {site: sum((flow[site] for flow in flows.values() if site in flow), -load)
                  for site, load in loads.items()}
        path = _relief(flows, excess)
        if not path:
            return flows
        amount = min(excess[path[0][0]], -excess[path[-1][2]],
                     *(flows[group][giver] for giver, group, _ in path))
        for giver, group, taker in path:
            flows[group][giver] -= amount
            flows[group][taker] += amount


@functools.lru_cache(maxsize=16)
def _parts(sources: tuple[DataSource, ...], members: tuple[tuple[str, int], ...]) -> dict[str,
           Part]:
    ranks = dict(members)
    groups = {source.name: tuple(filter(source.permits, ranks)) for source in sources}
    shares = {source.name: Fraction(str(source.share)) for source in sources if groups[source.name]}
    total = sum(shares.values())
    demand: dict[Group, Fraction] = {}
    for name, share in shares.items():
        demand[groups[name]] = demand.get(groups[name], 0) + share
    loads = _loads(demand, ranks)
    flows = _flows(demand, ranks, loads)
    return {site: Part(loads[site] / total * sum(ranks.values()) / ranks[site],
                       {name: flows[groups[name]][site] / loads[site] * share / demand[groups[name]]
                        for name, share in shares.items() if flows[groups[name]].get(site)})
            for site in ranks}


def parts(sources: Sequence[DataSource], members: Sequence[Sequence[Any]]) -> dict[str, Part]:
    """members: name and data ranks of each site that takes part; each may read some source.

    A source that none of them may read is left out, and the others keep their ratio.
    """
    return _parts(tuple(sources), tuple(map(tuple, members)))


def counts(mix: Mapping[str, Fraction], samples: int, batch_number: int) -> dict[str, int]:
    """Whole samples for one batch. Each count is rounded up as often as its fraction says."""
    offset = (batch_number + 1) * GOLDEN % 1
    ends = [math.floor(end * samples + offset) for end in itertools.accumulate(mix.values())]
    return {name: end - first for name, first, end in zip(mix, [0, *ends], ends)}
