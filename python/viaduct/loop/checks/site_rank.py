"""A framework's rank before its trainer is adapted, which would be 0 at each site.

It imports no torch, so that viaduct.unchanged can start it before the script's first line.
"""
from __future__ import annotations

import functools
import linecache
import sys
from typing import Any

from ... import patches
from .. import planned
from . import callers

EARLY = "_viaduct.loop.checks.site_rank"        # unchanged/README.md explains this name
SHOWN = ("print(", 'f"', "f'", "logger.")


def _rank() -> int:
    """An import of Lightning does not show that the script needs a rank 0."""
    asked, rank = set(planned.asked), planned.rank()
    planned.asked.intersection_update(asked)
    return rank


@functools.cache
def watch() -> Any:
    """The places that have read the rank of one site. The first call applies the patches."""
    if __name__ != EARLY and EARLY in sys.modules:
        return sys.modules[EARLY].watch()
    places: dict[str, None] = {}

    def index(original: Any) -> Any:
        """It stays, because a script may pair it with rank 0 of torch.distributed."""
        def get(arguments: object) -> Any:
            frame = sys._getframe(1)
            if callers.role_of(callers.module_of(frame)) == callers.OWN and not linecache.getline(
                    frame.f_code.co_filename, frame.f_lineno).lstrip(" +").startswith(SHOWN):
                places[callers.place_of(frame.f_code, frame.f_lineno, frame.f_globals)] = None
            return original.fget(arguments)
        return original.getter(get)

    patches.replace("transformers.training_args:TrainingArguments.process_index", index,
                    optional=True)
    for name in patches.RANKS_OF_LIGHTNING:
        patches.replace(name, lambda _: _rank(), optional=True)
    return places
