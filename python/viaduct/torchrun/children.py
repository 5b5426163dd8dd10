"""Lets the children of the ranks form a world of their own, as a save in a process does.

The n-th child of each rank has that rank's number. The children have their own connections, and
their own keys in the stores of the ranks. So they need no port, whichever the program has chosen.
"""
from __future__ import annotations

import os
import struct
from typing import NamedTuple

from .. import patches
from ..common.messages.mail import Mail
from ..common.messages.place import Place
from . import channel
from .group.timeouts.limits import Limit

CHANNEL = 255       # of their Post
_KEY = b"children"
_GREETING = struct.Struct("<QH")


class Greeting(NamedTuple):
    """What the child of rank 0 tells the others."""

    nonce: int
    store_port: int     # MASTER_PORT at its site, which a program may have broadcast


def meet(place: Place, mail: Mail, limit_s: float) -> Greeting:
    """Returns the greeting that the child of rank 0 sends. The other children wait for it."""
    if place.rank == 0:
        own = Greeting(int.from_bytes(os.urandom(8), "little"), place.store_port)
        mail.send(range(1, place.size), _KEY, _GREETING.pack(*own), urgent=True)
        return own
    limit = Limit(limit_s)
    while not (got := mail.take(0, _KEY, limit.left_s())):
        if not limit.left_s():
            channel.fail(f"a second process of {place.describe(place.rank)} asks for a process "
                         f"group or its store, but none of rank 0 has within {limit_s:g} s. Start "
                         "such a process on every rank")
    return Greeting(*_GREETING.unpack(got[1]))


def _refuse_training(*_: object, **__: object) -> None:
    channel.fail("a second process of this rank trains, while the first also has a process group. "
                 "If the first only launches the training script, name that script in "
                 "worker.program")


def attach(place: Place) -> None:
    """Orders the files by this child's calls. It must not train: nothing would count its steps."""
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    from .folder.attach import order_calls
    order_calls(place)
    register_optimizer_step_pre_hook(_refuse_training)
    patches.wrap("torch.autograd:backward", _refuse_training)
