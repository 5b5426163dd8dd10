"""Carries the change of one round between the sites, while the program trains on.

All replicas begin a flight together. Each can land it alone, and at any time.

A change is one all_reduce that stays open, so it takes the path of all large sums, and the mean
stays on the device. Flags travel with the change, because a round trip of their own would slow
short rounds.
"""
from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch
import torch.distributed as dist

from .. import channel
from ..group.observers import Treatment
from ..group.timeouts.limits import local_steps
from ..step_times import link_clock
from .codec import rounding
from .replicas import Replicas, reals


class Note(NamedTuple):
    """Says how to merge a change. What holds for one replica counts for all."""

    is_replaced: bool       # the program has loaded weights
    is_short_run: bool


class Flight:
    """Holds a change from its departure to its merge, on the device of the weights."""

    _added_steps = 0    # by the landings of all models

    def __init__(self, replicas: Replicas, codec: str, common: Mapping[str, torch.Tensor],
                 change: Callable[[str], torch.Tensor], note: Note) -> None:
        """Begins the mean of the changes, in which a site counts once for each of its ranks."""
        self._common, self._ranks, self.own_note = dict(common), len(replicas.ranks), note
        self._made, self._own_steps = local_steps.made, channel.steps() - Flight._added_steps
        likes = [reals(each) for each in common.values()]
        sizes = [each.numel() for each in likes]
        self._flat = likes[0].new_empty(sum(sizes), dtype=functools.reduce(
            torch.promote_types, {each.dtype for each in likes}))
        self._parts = {name: part.view(like.shape)
                       for name, part, like in zip(common, self._flat.split(sizes), likes)}
        for name, part in self._parts.items():
            part.copy_(reals(change(name)))
        self._notes = torch.tensor([*note, channel.steps()], dtype=torch.int64, device="cpu")
        self._works = [
            replicas.begin(self._notes, dist.ReduceOp.MAX, Treatment()),
            replicas.begin(self._flat, dist.ReduceOp.SUM, Treatment(rounding(codec, sizes)))]

    def land(self) -> Note:
        """Waits for the other sites, and returns the note of all."""
        with link_clock.waiting():
            for work in self._works:
                work.wait()
        if self._works:
            self._works = []
            # CUDA would multiply by the reciprocal of a plain number, unlike a CPU.
            self._flat.div_(self._flat.new_full((1,), self._ranks))
        return Note(*map(bool, self._notes[:-1]))

    def means(self) -> dict[str, torch.Tensor]:
        """Returns the mean changes after land(). They may share the flight's memory."""
        return {name: (torch.complex(*self._parts[name].unbind(-1)) if like.is_complex()
                       else self._parts[name]).to(like) for name, like in self._common.items()}

    def level_counts(self) -> None:
        """Brings this rank's counts of steps in line with the other sites, after land().

        Each site's loss scaler skips other steps, and the parts of a save are matched by step.
        """
        local_steps.note_merge(self._made)
        while self._own_steps + Flight._added_steps < int(self._notes[-1]):
            Flight._added_steps += 1
            channel.stepped()
