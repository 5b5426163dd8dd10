"""Gives a rank the lending of its spec, or else the notice that proposes it."""
from __future__ import annotations

from typing import Callable

from ...common import settings
from ...common.messages.mail import Mail
from ...common.messages.place import Place
from .. import channel
from ..group.observers import Order, observe
from . import lightning, trainer, wishes
from .proposal import Proposal
from .steps import Rank

UNSERVED_STEPS = 3      # libraries step once to make their state


def _tell_if_unserved(rank: Rank) -> None:
    first_step = channel.steps()

    def look() -> None:
        if not rank.trainings and channel.steps() >= first_step + UNSERVED_STEPS:
            channel.notice("lend/unused", f"{wishes.KEY} has no effect on this loop. Only a "
                           "Hugging Face Trainer and Lightning's Trainer can lend micro-batches.")
    channel.AFTER_STEP.append(look)


def attach(place: Place, mail: Callable[[], Mail]) -> None:
    """Installs the lending or its proposal, once. One site has nobody to lend to."""
    if len(place.sites) == 1:
        return
    wished = wishes.from_environment()
    if not wished:
        if place.rank == place.ranks_of(place.site)[0]:
            channel.AFTER_STEP.append(Proposal(place, mail).after_step)
        return
    rank = Rank(place, mail, wished, settings.from_environment().local is not None)
    observe(Order.LENDING, rank.calls)
    rank.used.install()
    trainer.install(rank)
    lightning.install(rank)
    if not place.rank:
        _tell_if_unserved(rank)
