"""Gives a rank the meter, and the codec or the local steps of its spec."""
from __future__ import annotations

import atexit
import json
import os
from typing import Callable

from ...common import settings
from ...common.messages.mail import Mail
from ...common.messages.place import Place
from ..group.observers import Order, observe
from .meter import Meter


def attach(place: Place, mail: Callable[[], Mail]) -> None:
    """Installs them, once. With one site nothing crosses, and all ranks make each step together."""
    if len(place.sites) == 1:
        return
    spec = settings.from_environment()
    local = spec.local
    own = json.loads(os.environ["VIADUCT_LOOP"])["torchrun"]
    codec, meter = own["codec"], Meter(place)
    observe(Order.METER, meter)
    atexit.register(meter.conclude)
    if local or codec != "none":
        from .models import Models
        from .slow_link import SlowLink
        from .uncovered import Uncovered
        if codec != "none" and not place.rank:
            observe(Order.UNCOVERED, Uncovered("round" if local else "step"))
        models = Models(place, mail(), spec, codec)
        SlowLink(models, meter)
        if local:
            from .small_calls import keeper
            keeper.attach(models, own.get("keep_inside", []), own.get("keep_global", []))
