"""What a rehearsal adds to each Python process of the program. No torch."""
from __future__ import annotations

import os
from types import ModuleType

from ...common.messages import place
from ...imports import after_import
from ..entry import launchers
from . import files, guard, place_of_saves, views


def install() -> None:
    leg, view, rank = files.leg_folder(), views.own_view(), int(os.environ.get("RANK", 0))
    start, is_search = files.start_folder(leg), leg.name == place_of_saves.LEG

    def record(_torch: ModuleType) -> None:
        from . import recorder
        recorder.install(start, rank, "" if is_search else view.copy + view.saves)

    guard.install(view, leg, is_search)
    if place.VARIABLE not in os.environ:    # under torchrun too, each rank runs the whole command
        launchers.install()
        if rank == 0:
            place_of_saves.install(view, leg)
    after_import("torch", record)
