"""Starts the comparisons in the program's process."""
from __future__ import annotations

import atexit
import contextlib
import os
import re
import threading
import traceback
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Callable

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from ... import patches
from ...common import settings
from ...common.messages.mail import Mail
from ...common.messages.place import Place
from ...consistency import facts
from .. import channel
from ..group.observers import Order, observe
from ..version import imported
from .exchange import Exchange, counterparts
from .probes import Probe
from .training import Training

TURN_S = 1.0
SAMPLER = "sampler"     # a request that inputs.py serves
SAMPLERS_OF_CALL_MAX = 4

_trainings: list[Training] = []     # at most one


def merged(model: str, ranks: Sequence[int], weights: Mapping[str, torch.Tensor]) -> None:
    """Probes the weights, which local steps have just made the same for these ranks."""
    for training in _trainings:
        training.after_merge(model, ranks, [weights[name] for name in sorted(weights)])


def _tell(kind: str, text: str) -> None:
    channel.ask("notice", kind=kind, text=text)


def _compare_training(place: Place, mail: Mail) -> None:
    exchange, pid = Exchange(place, mail, channel.notice), os.getpid()
    bell = threading.Lock()     # a signal handler could interrupt an Event's set(), and call it too

    def give(probe: Probe) -> None:
        exchange.outbox.append(probe)
        with contextlib.suppress(RuntimeError):     # it has rung already
            bell.release()

    def carry() -> None:
        while True:
            bell.acquire(timeout=TURN_S)
            training.guard.run(exchange.turn)

    def finish() -> None:
        if os.getpid() == pid:
            training.guard.run(exchange.turn)

    training = Training(give, settings.from_environment().local is not None)
    _trainings.append(training)
    observe(Order.COMPARISON, training)
    os.register_at_fork(after_in_child=_trainings.clear)
    threading.Thread(target=carry, name="viaduct-equal", daemon=True).start()
    atexit.register(finish)


def _compare_samplers(place: Place) -> None:
    """Compares the samplers' lengths. That finds what no trace shows: a stream, a short listing."""
    counts = Counter[str]()

    def new_sampler(original: Callable[..., None], sampler: Any, *given: Any, **named: Any) -> None:
        original(sampler, *given, **named)
        if sampler.num_replicas != place.size:
            return
        # One rank may make more samplers than another, so the calls identify a sampler.
        frames = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_stack(None)]
        calls = " ".join(f"{os.path.basename(file)}:{line}" for file, line in frames)
        counts[calls] += 1
        if counts[calls] <= SAMPLERS_OF_CALL_MAX:
            where = next((f"{os.path.basename(file)}:{line}" for file, line in frames
                          if not re.search(r"-packages/|/viaduct/(torchrun|patches)", file)),
                         "the program")
            with contextlib.suppress(channel.Refused):
                channel.ask(SAMPLER, calls=calls, where=where, length=len(sampler.dataset))

    patches.wrap("torch.utils.data.distributed:DistributedSampler.__init__", new_sampler)


def attach(place: Place, mail: Callable[[], Mail]) -> None:
    """Starts the comparisons in the program, once, when the process becomes a rank."""
    if channel.VARIABLE not in os.environ or "VIADUCT_RUN" not in os.environ:
        return
    facts.tell_received(_tell, os.environ["VIADUCT_RUN"])
    is_first = place.rank == place.ranks_of(place.site)[0]
    leads_node = is_first or os.environ.get("LOCAL_RANK") == "0"
    if leads_node:
        facts.tell(_tell, "versions", facts.versions())
        imported.tell(has_stepped=False)
    if counterparts(place):
        _compare_training(place, mail())
    elif not leads_node:
        return
    if is_first and len(place.sites) > 1:
        _compare_samplers(place)
    has_stepped = False

    def after_step(optimizer: object, *_: object) -> None:
        nonlocal has_stepped
        if leads_node and not has_stepped:      # the program has imported more packages by now
            has_stepped = True
            with contextlib.suppress(Exception):    # the versions at the start were compared
                facts.tell(_tell, "versions", facts.versions())
            imported.tell(has_stepped=True)
        for training in _trainings:
            training.after_step(optimizer)

    register_optimizer_step_post_hook(torch._disable_dynamo(after_step))
