"""Lets the changes of a resumed script count, or names the saved values that count instead.

Each value has three forms: the first one of the saved run, the saved one, and the script's. If the
first two are equal, the loop never changed the value, and the script's can replace it.

Not each new first value counts, or a time or a drawn number in `state` would change with each
resume.
"""
from __future__ import annotations

import json
import time
from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

import torch

from . import schedule_replay
from .edits import Edits, is_below
from .first_values import (
    FUNCTIONS,
    HASHED,
    SEED,
    STEPS,
    Leaf,
    Record,
    Sort,
    Survey,
    numbers_in,
    script_text,
)
from .reader import Source
from .schedule_replay import Replay, copied

GROUPS = "/param_groups/"
YEAR_S = 365 * 86400
# Checkpoints of earlier releases have no first values. A loop seldom changes these.
STEADY = (".requires_grad", "/lr", "/initial_lr", "/weight_decay", "/eps", "/T_max", "/eta_min",
          "/total_steps", "/gamma", "/step_size", "/milestones")


class Difference(NamedTuple):
    path: str
    new: str
    old: str    # empty: it had none


def _records(source: Source) -> list[Record]:
    """The first is of the rank whose state this one takes. Others may be of other stages."""
    texts = dict.fromkeys(source.trees[rank].get("first") for rank in source.ranks())
    return [json.loads(text) for text in texts if text]


def _entry(path: str) -> str:
    return "/".join(path.split("/")[:2])


def _base_of(rate: str) -> str:
    return rate.removesuffix("lr") + "initial_lr"


def _old_values(records: list[Record], new: Record) -> dict[str, str]:
    """A group of the script continues the saved group that had its first known parameter."""
    found: dict[str, str] = {}
    options: dict[tuple[str, str], dict[str, str]] = {}
    for record in reversed(records):
        of_groups: dict[str, dict[str, str]] = {place: {} for place in record["groups"]}
        for path, text in record["values"].items():
            place, _, key = path.rpartition("/")
            if place in of_groups:
                of_groups[place][key] = text
            else:
                found[path] = text
        options.update({(_entry(place), name): of_groups[place]
                        for place, names in record["groups"].items() for name in names or [place]})
    for place, names in new["groups"].items():
        known = (options.get((_entry(place), name)) for name in names or [place])
        found.update({f"{place}/{key}": text
                      for key, text in next(filter(None, known), {}).items()})
    return found


def _members(records: list[Record]) -> dict[tuple[str, str], set[str]]:
    """The parameters of the optimizers, by their entry and class."""
    found: dict[tuple[str, str], set[str]] = {}
    for record in records:
        for place, names in record["groups"].items():
            kind = record["kinds"][place.partition(GROUPS)[0]]
            found.setdefault((_entry(place), kind), set()).update(names)
    return found


def _lists_only_optimizers(record: Record, path: str) -> bool:
    """Of the entry in which this optimizer lies."""
    entry = _entry(path)
    items = [each for each in record["kinds"] if each.rpartition("/")[0] == entry]
    return f"{entry}/0" in items and all(f"{each}{GROUPS}0" in record["groups"] for each in items)


def _continued(record: Record, others: list[Record]) -> set[str]:
    """Its optimizers that the others have too. In another pipeline, they have other places."""
    known = _members(others)
    return {path for place, names in record["groups"].items()
            for path in [place.partition(GROUPS)[0]]
            if known.get((_entry(path), record["kinds"][path]), set()).intersection(names)}


def _edits(records: list[Record], new: Record, saved: Collection[str]) -> Edits:
    edits = Edits(allowed=True)
    for (entry, _), names in _members(records).items():
        edits.members.setdefault(entry, set()).update(names)
    staged = {path for path in _continued(new, records) if _lists_only_optimizers(new, path)}
    was, now = ({**dict.fromkeys(each["values"], ""), **each["kinds"]}
                for each in (records[0] if records else new, new))
    for path in was.keys() | now.keys():
        parent = path.rpartition("/")[0]
        if not path.startswith("state/") or GROUPS in path or path in staged:
            continue
        if path in was and path in now:
            edits.fresh.update([path] * (was[path] != now[path]))
        elif parent in was and was[parent] == now.get(parent) != "weights":
            if path in now:
                (edits.fresh if now[path] else edits.added).add(path)
            elif was[path] and not (f"{parent}/0" in staged and was[path] == now[f"{parent}/0"]):
                edits.gone.add(path)
    edits.fresh.update(path for path in new["kinds"] if path.rpartition("/")[0] == "state"
                       and path not in saved)
    return edits


def _is_measured(change: Difference, moved: bool) -> bool:
    """A time, or a result such as the loss before the training."""
    pairs = list(zip(numbers_in(change.new), numbers_in(change.old)))
    if change.new.startswith(HASHED) or len(pairs) != 1:
        return False
    new, old = pairs[0]
    is_long = all(float(f"{each:.9g}") != each for each in (new, old))
    return abs(new - time.time()) < YEAR_S or (is_long and (
        moved or (new > 1 and 0 <= time.monotonic() - new < 3600)))


class Changes:
    """Make it before the first restore. `applied` and `kept` are those of the newest one."""

    def __init__(self, source: Source, new: Record, script: Survey) -> None:
        records = _records(source)
        saved = {f"state/{key}" for tree in source.trees.values() for key in tree["named"]}
        self.edits = _edits(records, new, saved)
        self.edits.fresh_objects = {id(each) for path, each in script.objects.items()
                                    if self.edits.is_fresh(path)}
        self.old, self._is_recorded = _old_values(records, new), bool(records)
        self.is_edited = not records or records[0]["edition"] != new["edition"]
        self._has_same_seed = bool(records) and records[0]["seed"] == new["seed"]
        self._is_mine, self._new = source.mine, new["values"]
        self._differences = list(self._compare(script))
        self._wanted = {path: leaf._replace(value=copied(leaf.value) if leaf.put else None)
                        for path, _, _ in self._differences for leaf in [script.leaves[path]]}
        self._assigned = list(self._between_loops(source, script))
        text = script_text() if self._differences else ""
        self._stated = {f"{number:.6g}" for number in numbers_in(text)}     # as of a float32
        # The first values of such a script differ without any change.
        self._has_loaded = int(self._new[STEPS]) > int(self.old.get(STEPS, 0))
        self._varies = not self.is_edited and (self._has_loaded or ".resumed" in text)
        if self._has_loaded and not self.is_edited:
            self.edits.added.clear()
        self._replays = list(self._changed_schedules(script)) if records else []
        self._options = {place: script.objects[place.partition(GROUPS)[0]]
                         for place in script.groups}
        self.applied: list[Difference] = []
        self.kept: list[Difference] = []

    def _compare(self, script: Survey) -> Iterator[Difference]:
        for path, leaf in script.leaves.items():
            absent = "True" if leaf.sort is Sort.FLAG else ""
            new, old = self._new.get(path, absent), self.old.get(path, absent)
            if not new or self.edits.is_fresh(path):
                continue
            differs = new != old and (bool(old) or leaf.sort is Sort.OPTION)
            if not self._is_recorded:
                differs = path.endswith(STEADY)
            if leaf.sort is Sort.OPTION and path.endswith("/lr"):
                base, before = self._new.get(_base_of(path)), self.old.get(_base_of(path))
                # A scheduler has set it, perhaps from run.step.
                differs = self._is_recorded and base != before if base or before else differs
            if differs and (isinstance(leaf.value, torch.Tensor) or leaf.text == new):
                yield Difference(path, new, old)        # else code between two loops assigns it

    def _changed_schedules(self, script: Survey) -> Iterator[tuple[Replay, set[str]]]:
        """Each with the paths that it sets."""
        paths = {id(each): path for path, each in script.objects.items()}
        for replay in schedule_replay.find(script.objects):
            own = {paths[id(part)] for part in replay.parts if id(part) in paths}
            # The scheduler may have a wrapper of the optimizer, as with Accelerate.
            optimizer = next((each for each in script.objects.values() if getattr(
                each, "param_groups", None) is replay.optimizer.param_groups), None)
            groups = f"{paths.get(id(optimizer))}{GROUPS}"
            sets = {path for path in self._wanted if is_below(path, own) or (
                path.startswith(groups) and path.rpartition("/")[2] in replay.keys)}
            if self._varies and any(path.startswith(groups) for path in sets):
                continue
            is_fresh = self.edits.fresh_objects & {id(optimizer), id(replay.parts[0])}
            if sets or is_fresh or any(self._has_other_functions(path) for path in own):
                yield replay, sets

    def _has_other_functions(self, path: str) -> bool:
        """As when a LambdaLR gets a new length."""
        old = self.old.get(FUNCTIONS + path)
        return bool(old) and old != self._new.get(FUNCTIONS + path) and not self._varies

    def follow(self, script: Survey) -> None:
        """Before a further restore. The top of an epoch may have called model.train()."""
        replayed = {path for _, sets in self._replays for path in sets}
        for path in {each.path for each in self.applied} - replayed:
            leaf = script.leaves.get(path)
            if leaf and leaf.sort in (Sort.FLAG, Sort.OPTION):
                self._wanted[path] = leaf._replace(value=copied(leaf.value))

    def earlier_values(self) -> dict[str, str]:
        """The first values of the saved run that still count."""
        paths = [each.path for each in self.kept if self._is_mine] + [STEPS]
        return {path: self.old[path] for path in paths if path in self.old}

    def apply(self, survey: Callable[[], Survey]) -> None:
        """After each restore."""
        seed = Difference(SEED, self._new[SEED], self.old.get(SEED, self._new[SEED]))
        self.applied, self.kept = [], [seed] * (self._is_mine and seed.new != seed.old)
        self.kept += self._assigned
        replayed = {path for replay, sets in self._replays if replay.run() for path in sets}
        restored = survey().leaves if self._differences else {}
        for change in self._differences:
            wanted, leaf = self._wanted[change.path], restored.get(change.path)
            if change.path in replayed:
                self.applied += [change] * bool(change.old and change.old != change.new)
            elif leaf:
                self._decide(change, wanted, leaf)
            elif wanted.sort is Sort.OPTION and (
                    place := change.path.rpartition("/")[0]) in self._options:      # it is new
                self._group(place)[change.path[len(place) + 1:]] = copied(wanted.value)
        for place in self._options:
            if self._lost_its_schedule(f"{place}/lr") and f"{place}/lr" in self._wanted:
                self._group(place).pop("initial_lr", None)
        if self.applied:
            self._confirm(survey().leaves, replayed)

    def _group(self, place: str) -> Any:
        return self._options[place].param_groups[int(place.rpartition("/")[2])]

    def _between_loops(self, source: Source, script: Survey) -> Iterator[Difference]:
        """Code between two loops now runs with the first state, so its results cannot count."""
        text = source.trees[source.rank].get("at_loop") if self.is_edited else None
        was = json.loads(text or "{}")
        for path, new in script.settings().items() if text else ():
            absent = "True" if script.leaves[path].sort is Sort.FLAG else ""
            old = was.get(path)
            if old and new not in (old, self._new.get(path, absent)):
                yield Difference(path, new, old)

    def _confirm(self, leaves: dict[str, Leaf], replayed: set[str]) -> None:
        """An object's load_state_dict() may ignore a value."""
        ignored = {each for each in self.applied if each.path not in replayed
                   and each.path in leaves and leaves[each.path].text == each.old != each.new}
        self.kept += sorted(ignored)
        self.applied = [each for each in self.applied if each not in ignored]

    def _decide(self, change: Difference, wanted: Leaf, leaf: Leaf) -> None:
        saved = leaf.text
        if saved == (wanted.text if wanted.put else change.new):
            return
        moved = saved != change.old and not self._lost_its_schedule(change.path)
        if self._is_recorded and leaf.put and wanted.put and not moved and (
                self._is_meant(change, leaf.sort)):
            leaf.put(copied(wanted.value))
            self.applied.append(change._replace(old=saved))
        elif self._is_news(change, leaf, moved):
            self.kept.append(change._replace(old=saved))

    def _lost_its_schedule(self, path: str) -> bool:
        base = _base_of(path)
        return path.endswith("/lr") and base in self.old and base not in self._new

    def _is_meant(self, change: Difference, sort: Sort) -> bool:
        """A value that an unchanged script draws or measures must stay, as after a restart."""
        if sort not in (Sort.TABLE, Sort.OTHER):
            return not self._varies
        if self._has_loaded and sort is Sort.OTHER:
            return False
        is_stated = not change.new.startswith(HASHED) and change.new != "None" and all(
            f"{number:.6g}" in self._stated for number in numbers_in(change.new))
        return self.is_edited and (is_stated or (sort is Sort.TABLE and self._has_same_seed))

    def _is_news(self, change: Difference, leaf: Leaf, moved: bool) -> bool:
        if leaf.sort not in (Sort.TABLE, Sort.OTHER):
            return True
        if isinstance(leaf.value, torch.Tensor) and (leaf.value.numel() > 1 or not leaf.put):
            # What the training changes is like a weight. Another rank may have drawn the rest.
            return not moved and (self._is_mine or self._has_same_seed)
        return (self._is_mine or self.is_edited) and not _is_measured(change, moved)
