"""Tells from a twin's changes how the script makes it.

A snapshot has the bits that its source had after some step. Each element of an average lies between
its old value and those that its weight has had since. A step only queues a few small copies.

Best weights and class centers are twins too, and their mean would be wrong. So a twin is merged
only with this evidence.
"""
from __future__ import annotations

import functools
import itertools
import json
from collections.abc import Collection, Iterable, Mapping
from typing import TypedDict

import torch

from .likeness import CORRELATED, Found, Tensors, is_real, on_host
from .local_shards import box_of, local

AVERAGE, OTHER = "average", "other"     # origins; that of a snapshot is the number of its step
EITHER = "~"        # before that number: or the second of two equal averages, if it keeps up
ELEMENTS = 128
MIXED_TWINS = 6     # a container with more has one purpose
PROBES = 3          # of such a container
WEIGHTS, TWINS = 4, 16      # from which a probe may come
CREEP_SHARE = 1e-4
STRAY_SHARE = 0.02  # of an average's elements, as if it sees the weights before a clamp


class _Path(TypedDict):
    """Of a source since the last review."""

    steps: dict[str, int]       # by a hash of its values: when it first had them
    bounds: list[list[float]]   # the least and the greatest value of each element


class _Probe(TypedDict):
    part: str           # which elements this rank has
    dtype: str
    elements: int       # of its sources. A flat vector has more.
    values: list[float]
    weights: dict[str, _Path]
    twins: dict[str, _Path]


@functools.lru_cache(maxsize=256)
def _places(elements: int, device: torch.device) -> torch.Tensor:
    return torch.arange(0, elements, elements // ELEMENTS | 1, device=device)[:2 * ELEMENTS]


def _sample(tensor: torch.Tensor, elements: int = 0) -> torch.Tensor:
    part = local(tensor).detach()
    return part.take(_places(elements or part.numel(), part.device))


def _hashes(rows: torch.Tensor) -> list[str]:
    """Python's hash of finite floats is the same in each process."""
    return [f"{hash(tuple(row)):x}" for row in rows.double().nan_to_num().tolist()]


def _part(tensor: torch.Tensor) -> str:
    return f"{tuple(box_of(tensor))} {tensor.dtype}"


def _nearest(own: torch.Tensor, others: Tensors, most: int) -> list[str]:
    if not others:
        return []
    cosines = torch.cosine_similarity(torch.stack([each.double() for each in others.values()]),
                                      own.double()[None], eps=1e-30).nan_to_num().tolist()
    ranked = sorted(zip(others, cosines), key=lambda pair: -pair[1])[:most]
    return [name for name, cosine in ranked if cosine >= ranked[0][1] - 0.25]


def _namesake(name: str, weights: Tensors) -> list[str]:
    """The weight with which this name ends, if any."""
    return [name[i + 1:] for i, letter in enumerate(name)
            if letter in "./" and name[i + 1:] in weights][:1]


def _in_its_place(name: str, twins: Found, weights: Tensors) -> list[str]:
    """By name, or else by order. Values cannot tell apart layers that began equal."""
    own = twins[name]
    theirs = {one: each for one, each in weights.items() if each.shape == own.tensor.shape}
    beside = [one for one, each in twins.items()
              if each.group == own.group and each.tensor.shape == own.tensor.shape]
    return _namesake(name, theirs) or (
        [list(theirs)[beside.index(name)]] if len(beside) == len(theirs) else [])


def _spread(names: list[str], most: int) -> list[str]:
    return names if len(names) <= most else [
        names[i * (len(names) - 1) // (most - 1)] for i in range(most)]


def _of_trained(twins: Tensors, weights: Tensors) -> list[str]:
    """A copied model also has the frozen weights, whose twins never change."""
    if named := [name for name in twins if _namesake(name, weights)]:
        return named
    sizes: dict[int, dict[str, torch.Tensor]] = {}
    both = {**weights, **twins}
    for name, values in zip(both, on_host([_sample(each) for each in both.values()])):
        sizes.setdefault(local(both[name]).numel(), {})[name] = values.double()
    near: set[str] = set()
    for some in sizes.values():
        units = torch.nn.functional.normalize(torch.stack(list(some.values())))
        cosines = units @ units[:len(some.keys() & weights.keys())].t()
        near.update(itertools.compress(some, (cosines > CORRELATED).any(1).tolist()))
    return [name for name in twins if name in near]


def _chosen(twins: Found, weights: Tensors, proven: Collection[str]) -> list[str]:
    """proven: probes that have changed."""
    groups: dict[str, dict[str, torch.Tensor]] = {}
    for name, each in twins.items():
        groups.setdefault(each.group, {})[name] = each.tensor
    shapes, chosen = {each.shape for each in weights.values()}, []
    for group, tensors in groups.items():
        # Biases and norms look alike, so matrices and flat vectors speak for them.
        side = max((max(each.shape) for each in tensors.values() if each.dim() > 1), default=0)
        some = [name for name, each in tensors.items() if (each.shape in shapes and each.dim() > 1)
                or (each.dim() == 1 and len(each) > side)] or list(tensors)
        if len(some) <= MIXED_TWINS or group == "state":
            chosen += some
        elif len(kept := [name for name in some if name in proven]) == PROBES:
            chosen += kept
        else:
            chosen += _spread(_of_trained({name: tensors[name] for name in some}, weights) or some,
                              PROBES)
    return chosen


def _first_elements(twin: torch.Tensor, weights: Tensors) -> int:
    """Of the weight with which a flat vector begins; all of another twin."""
    part = local(twin)
    shorter = [each for each in map(local, weights.values()) if each.numel() < part.numel()]
    if part.dim() != 1 or not shorter or any(each.shape == twin.shape for each in weights.values()):
        return part.numel()
    found = on_host([_sample(one, each.numel()) for each in shorter for one in (part, each)])
    fits = [float(torch.cosine_similarity(a.double(), b.double(), 0)) - 2 / len(a) ** 0.5
            for a, b in zip(found[::2], found[1::2])]
    return shorter[fits.index(max(fits))].numel()


def _origin(name: str, probe: _Probe, new: torch.Tensor, weights: Tensors) -> str:
    """Nothing, if it has not changed."""
    old = torch.tensor(probe["values"], dtype=torch.float64)
    resolution, new = torch.finfo(new.dtype).eps, new.double().nan_to_num()
    if not (changed := int((new != old).sum())):
        return ""
    (bits,), twins = _hashes(new[None]), probe["twins"]
    # Of two equal twins, the one that changes more often is the source.
    busier = [each for each in twins.values() if len(each["steps"]) > len(twins[name]["steps"])]
    for path in probe["weights"].values():
        if bits in path["steps"]:
            return str(path["steps"][bits])
    copied = next((str(each["steps"][bits]) for each in busier if bits in each["steps"]), "")
    for source, path in probe["weights"].items():
        if source in weights and path["bounds"]:
            low, high = torch.tensor(path["bounds"], dtype=torch.float64)
            wider = new.abs() * torch.finfo(weights[source].dtype).eps    # it may follow masters
            beyond = (old.minimum(low - wider) - new).maximum(new - old.maximum(high + wider))
            if (beyond > 2 * resolution * new.abs()).sum() <= STRAY_SHARE * changed:
                return EITHER + copied if copied else AVERAGE
    # The average of a frozen weight creeps by rounding.
    return copied or ("" if new.allclose(old, max(CREEP_SHARE, 4 * resolution), 0) else OTHER)


class Trail:
    """Of one rank. Without twins it does nothing but count."""

    def __init__(self) -> None:
        self.step = 0
        self._probes: dict[str, _Probe] = {}
        self._origins: dict[str, str] = {}      # of each probe's newest change
        self._sources: Tensors = {}
        self._rows: list[tuple[int, list[torch.Tensor]]] = []

    def count_step(self) -> None:
        self.step += 1
        self.mark()

    def mark(self) -> None:
        """After each change of the weights."""
        if self._sources:
            self._rows.append((self.step, [_sample(each) for each in self._sources.values()]))

    def attach(self, found: Found, weights: Tensors) -> None:
        """Also after a restart, which may have brought another mesh."""
        self._fold()
        tensors = {**weights, **{name: each.tensor for name, each in found.items()}}
        self._probes = {name: probe for name, probe in self._probes.items()
                        if name in tensors and probe["part"] == _part(tensors[name])}
        self._sources = {name: tensors[name] for probe in self._probes.values()
                         for name in (*probe["weights"], *probe["twins"]) if name in tensors
                         and local(tensors[name]).numel() == probe["elements"]}
        self.mark()

    def review(self, twins: Found, weights: Tensors) -> None:
        """Judges the changes since the last review."""
        self.mark()
        self._fold()
        for name, new in self._values(twins).items():
            if origin := _origin(name, self._probes[name], new, weights):
                self._origins[name] = origin
        self.begin(twins, weights)

    def begin(self, twins: Found, weights: Tensors) -> None:
        """Changes count from here."""
        self._rows = []
        weights = {name: each for name, each in weights.items() if twins and is_real(each)}
        sizes = {name: _first_elements(twins[name].tensor, weights)
                 for name in _chosen(twins, weights, self._origins)}
        wanted = set(sizes.values())
        tensors = {**weights, **{name: each.tensor for name, each in twins.items()}}
        alike = {name: elements for name, each in tensors.items()
                 if (elements := local(each).numel()) in wanted}
        listed = alike | sizes
        found = dict(zip(listed, on_host([_sample(tensors[name], elements)
                                          for name, elements in listed.items()])))
        self._probes = {}
        for name, elements in sizes.items():
            trained, others = (_nearest(found[name], {
                one: found[one] for one in some if alike.get(one) == listed.get(one) == elements
            }, most) for some, most in ((weights, WEIGHTS), (twins, TWINS)))
            self._probes[name] = {
                "part": _part(tensors[name]), "dtype": str(tensors[name].dtype).partition(".")[2],
                "elements": elements, "values": found[name].double().nan_to_num().tolist(),
                "weights": _paths([*_in_its_place(name, twins, weights), *trained]),
                "twins": _paths([name, *others] if set(others) - {name} else [])}
        self._origins = {name: each for name, each in self._origins.items() if name in sizes}
        self.attach(twins, weights)

    def origins(self, found: Found, groups: Mapping[str, str]) -> dict[str, list[str]]:
        """Of the names in `groups`. One that is no probe has those of its group."""
        known: dict[str, set[str]] = {}
        own = {name: AVERAGE if each == f"{EITHER}{self.step}" else each.removeprefix(EITHER)
               for name, each in self._origins.items()}
        for name, origin in own.items():
            known.setdefault(found[name].group, set()).add(origin)
        return {name: sorted({own.get(name, "")} - {""} if name in self._probes
                             else known.get(group, ())) for name, group in groups.items()}

    def _values(self, twins: Found) -> dict[str, torch.Tensor]:
        names = [name for name, probe in self._probes.items()
                 if name in twins and probe["part"] == _part(twins[name].tensor)]
        return dict(zip(names, on_host([
            _sample(twins[name].tensor, self._probes[name]["elements"]) for name in names])))

    def accept(self, found: Found, merged: Collection[str]) -> None:
        """These changes are not the script's."""
        for name, new in self._values({n: found[n] for n in merged if n in found}).items():
            self._probes[name]["values"] = new.double().nan_to_num().tolist()
        self.mark()

    def _fold(self) -> None:
        """Waits for a GPU."""
        rows, self._rows = self._rows, []
        columns = dict(zip(self._sources, on_host([
            torch.stack([each.to(column[0]) for each in column])
            for column in zip(*(samples for _, samples in rows))])))
        for probe in self._probes.values():
            for name, path in (probe["weights"] | probe["twins"]).items():
                if name not in columns:
                    continue
                values = columns[name].view(len(rows), -1).to(getattr(torch, probe["dtype"]))
                for (step, _), bits in zip(rows, _hashes(values)):
                    path["steps"].setdefault(bits, step)
                if name in probe["weights"]:
                    both = torch.cat([values.double().nan_to_num(),
                                      torch.tensor(path["bounds"], dtype=torch.float64)])
                    path["bounds"] = [both.amin(0).tolist(), both.amax(0).tolist()]

    def dumps(self) -> str:
        """For a seal, which walks one string faster than many numbers."""
        self._fold()
        return json.dumps([self.step, self._probes, self._origins])

    def loads(self, text: str) -> None:
        """Call attach() before the next step."""
        self.step, self._probes, self._origins = json.loads(text) if text else (0, {}, {})
        self._sources, self._rows = {}, []


def _paths(names: Iterable[str]) -> dict[str, _Path]:
    return {name: {"steps": {}, "bounds": []} for name in names}
