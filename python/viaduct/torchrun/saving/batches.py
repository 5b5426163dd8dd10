"""Keeps a framework's global batch in a world of another size, through its accumulation.

Viaduct remembers the global batch, and does not only multiply the accumulation. Many programs
already divide their accumulation by `WORLD_SIZE`.
"""
from __future__ import annotations

import os
import time
from typing import NamedTuple, NoReturn

from .. import channel
from . import words


class Batch(NamedTuple):
    """How the program has trained before its world changed. All 0: that is not known."""

    ranks: int = 0
    rank_samples: int = 0       # in one step
    epoch_steps: int = 0        # 0: the data has no length
    rank_batches: int = 0       # the accumulation

    def accumulation(self, size: int, samples: int, given: int) -> int | None:
        """Returns the batches in a step of `size` ranks. None: no whole number gives that step.

        A program that has other numbers than before adapts by itself, or its user has done so.
        """
        if samples * given != self.rank_samples:
            return given
        count, rest = divmod(self.ranks * given, size)
        return None if rest else count


# For each training of this process, whether Viaduct has changed its accumulation.
_was_fitted = [False]


def world_size() -> int:
    return int(os.environ.get("WORLD_SIZE", 1))


def known() -> Batch:
    return Batch(*words.own()[words.BATCH:])


def wait_if_site_is_away(reason: str) -> None:
    """Waits if a site is away. The parent ends this process when a site returns."""
    if words.own()[words.LACKS_SITE]:
        channel.notice("world_too_small", (
            f"the run waits for the sites that are away, because the program cannot train with "
            f"WORLD_SIZE {world_size()}: {reason}"))
        channel.ask("idle")
        while True:
            time.sleep(60)


def refuse(reason: str) -> NoReturn:
    wait_if_site_is_away(reason)
    channel.fail(f"the program has trained with WORLD_SIZE {known().ranks}, and cannot continue "
                 f"with {world_size()}: {reason}. Resume with as many ranks, or choose another "
                 "batch size in the program's arguments")


def fit(samples: int, given: int, obstacle: str = "") -> int:
    """Returns the accumulation for this world. samples: in one batch of one rank.

    obstacle: why the program's save or its step depends on the number of ranks.
    """
    before, size = known(), world_size()
    if size == before.ranks:
        return given
    if obstacle and samples * given == before.rank_samples:
        refuse(obstacle)
    if obstacle or not before.ranks:
        wait_if_site_is_away(obstacle or "its batch is not known before all sites have trained")
        return given
    count = before.accumulation(size, samples, given)
    if count is None:
        refuse(f"the {before.ranks * given} batches of a step cannot be shared equally")
    _was_fitted[-1] |= count != given
    return count


def begin(samples: int, accumulation: int, epoch_batches: int, was_fitted: bool = False) -> None:
    """Notes how a loop is about to train, and checks that against the earlier starts.

    was_fitted: fit() has chosen this accumulation, perhaps before an earlier training.
    """
    before, own = known(), words.own()
    now = Batch(world_size(), samples * accumulation, -(-epoch_batches // accumulation),
                accumulation)
    old, new = (each.ranks * each.rank_samples for each in (before, now))
    # The program does not adapt by itself, so this training's numbers fit only by chance.
    is_unknown = any(_was_fitted) and not (_was_fitted[-1] or was_fitted)
    _was_fitted.append(False)
    if is_unknown and now.ranks != before.ranks:
        reason = "a further training begins, whose batch with all ranks is not known"
        wait_if_site_is_away(reason)
        channel.notice("other_world", f"with WORLD_SIZE {now.ranks} instead of {before.ranks}, "
                       f"{reason}. A step has {new} samples")
    if now.ranks == before.ranks or old != new:
        if before.ranks not in (0, now.ranks):      # as in a second stage with other settings
            wait_if_site_is_away(f"a step would have {new} samples instead of {old}")
            channel.notice("other_world", f"with WORLD_SIZE {now.ranks} instead of {before.ranks} "
                           f"and other settings, a step has {new} samples instead of {old}")
        for index, value in enumerate(now, words.BATCH):
            own[index] = value
    elif now.epoch_steps != before.epoch_steps:
        refuse(f"an epoch would have {now.epoch_steps} steps instead of {before.epoch_steps}")
    else:
        channel.notice("batch_kept", (
            f"with WORLD_SIZE {now.ranks} instead of {before.ranks}, the accumulation is "
            f"{accumulation}, so the global batch, the schedule and the length stay the same"))
