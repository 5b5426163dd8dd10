"""Counts the calls of the groups inside this site, which are PyTorch's own. Not run on a GPU.

PyTorch's flight recorder has them all, also those of DDP's reducer and of compiled code, which no
patch would see. It lacks only gloo's send and recv.
"""
from __future__ import annotations

import functools
import math
import pickle
import time
from collections import Counter, defaultdict
from typing import Any, Callable

import torch

from ... import patches
from ...common.messages.place import Place
from ..group import registry
from .dimensions import Use, crossing_bytes

DUMPS = ("_dump_nccl_trace", "_dump_fr_trace")      # of NCCL, and of other backends
READ_EVERY_S = 0.25     # a recorder keeps only its last 2,000 calls
ELEMENT_BYTES = {"ComplexDouble": 16, "ComplexFloat": 8, "Double": 8, "Long": 8, "Float": 4,
                 "Int": 4, "Half": 2, "BFloat16": 2, "Short": 2}
Key = tuple[str, tuple[int, ...]]       # a group's name for the user, and its ranks


def name_of(group: Any) -> str:
    """Returns the name that the program has given the group or its dimension, or nothing."""
    name = str(group.group_desc).removeprefix("mesh_")
    return "" if name in ("undefined", "default_pg", "default") else name


def _whole_bytes(entry: dict[str, Any]) -> int:
    return int(max(sum(math.prod(shape) * ELEMENT_BYTES.get(kind, 1) for shape, kind
                       in zip(entry[f"{side}_sizes"], entry[f"{side}_dtypes"]))
                   for side in ("input", "output")))


class NativeCalls:
    """Counts from its creation until finish()."""

    def __init__(self, place: Place) -> None:
        here, self._sites = set(place.ranks_of(place.site)), len(place.sites)
        self._groups = {group.group_name: (name_of(group), tuple(sorted(ranks)))
                        for group, ranks in list(registry.c10d._world.pg_group_ranks.items())
                        if group != registry.c10d.GroupMember.NON_GROUP_MEMBER
                        and len(ranks) > 1 and here.issuperset(ranks)}
        self._collectives: dict[Key, list[float]] = defaultdict(list)
        self._messages: dict[Key, Counter[tuple[str, int]]] = defaultdict(Counter)
        self._calls: Counter[Key] = Counter()
        self._newest: dict[str, int] = {}
        self._read_at_s = -math.inf
        self.read()
        for name in ("send", "recv") if self._groups else ():
            patched = f"torch.distributed:ProcessGroup.{name}"
            patches.wrap(patched, functools.partial(self._message, name))
            patches.replace(patched, torch._disable_dynamo)

    def _message(self, name: str, original: Callable[..., Any], group: Any, /, *arguments: Any,
                 **keywords: Any) -> Any:
        work = original(group, *arguments, **keywords)
        if self._groups and len(arguments) > 1 and (key := self._groups.get(group.group_name)):
            self._messages[key][name, int(arguments[1])] += sum(
                each.numel() * each.element_size() for each in arguments[0])
            self._calls[key] += name == "recv"
        return work

    def read(self) -> None:
        """Counts the recorders' new calls, unless it has just done so."""
        try:
            if self._groups and time.monotonic() > self._read_at_s + READ_EVERY_S:
                for name in DUMPS:
                    if dump := getattr(torch._C._distributed_c10d, name, None):
                        self._count(name, pickle.loads(dump(True, False, False)).get("entries", []))
                self._read_at_s = time.monotonic()
        except (RuntimeError, TypeError, LookupError):      # a partial count would mislead
            self._groups = {}

    def _count(self, recorder: str, entries: list[dict[str, Any]]) -> None:
        newest = entries[-1]["record_id"] if entries else -1
        before, self._newest[recorder] = self._newest.get(recorder, newest), newest
        new = [entry for entry in entries if entry["record_id"] > before]
        if len(new) != newest - before:
            raise LookupError("the recorder has dropped calls")
        for entry in new:
            key = self._groups.get(entry["process_group"][0])
            if key and not entry.get("is_p2p") and (whole_bytes := _whole_bytes(entry)):
                self._collectives[key].append(crossing_bytes(
                    entry["profiling_name"], whole_bytes, len(key[1]), self._sites))
                self._calls[key] += 1

    def finish(self) -> list[Use]:
        """Returns the counts, or nothing if they may be incomplete."""
        self._read_at_s = -math.inf
        self.read()
        keys, self._groups = set(self._groups.values()), {}
        if max(self._newest.values(), default=-1) < 0:      # the recorders are turned off
            return []
        # Of a pipeline, only one pair of neighbours would cross.
        return [Use(*key, sum(self._collectives[key])
                    + max(self._messages[key].values(), default=0), calls=self._calls[key])
                for key in sorted(keys) if key in self._calls]
