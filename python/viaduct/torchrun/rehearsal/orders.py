"""What cli/rehearsal/rehearse_legs.c asks of one leg, and what the earlier legs have left."""
from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from ...common.rehearsal import orders
from ...common.rehearsal.files import read_json, read_lines
from ..folder.files import names, rules
from . import files
from .compare import Trace
from .verdict import Leg
from .views import View
from .watching import Start

STALL_S_PER_STEP = 60.0     # for each of --steps


class Orders(orders.Orders):
    def __init__(self, given: dict[str, Any]) -> None:
        super().__init__(given)
        self.folder = self.top / given["leg"]
        self.env: list[str] = given["env"]
        names.use(rules.of_spec(self.settings["torchrun"]))
        self.views = [View(**each, working=os.path.realpath(self.working),
                           variables=[pair.partition("=")[0] for pair in self.env])
                      for each in given["views"]]

    @property
    def has_slow_link(self) -> bool:
        return len(self.sites) > 1 and (self.settings["between"]["mode"] == "local"
                                        or self.settings["torchrun"]["codec"] != "none")

    @property
    def keeps_calls(self) -> bool:
        return self.has_slow_link and "keep_inside" in self.settings["torchrun"]

    @property
    def lends(self) -> bool:
        return len(self.sites) > 1 and "lend" in self.settings["torchrun"]

    @property
    def variables(self) -> dict[str, str]:
        """Gives what the program's environment has in a rehearsal."""
        return {"VIADUCT_REHEARSAL": "{}", files.VARIABLE: str(self.folder)}

    def start(self, number: int, halt: int = 0) -> Start:
        return Start(self.folder / str(number), len(self.ranks), STALL_S_PER_STEP * self.steps,
                     halt)

    def trace(self, start: Path) -> Trace:
        return [read_lines(start / files.UPDATES.format(rank))
                for rank in range(len(self.ranks))]

    def legs(self) -> dict[str, Leg]:
        return {path.parent.name: Leg(self.trace(path.with_name("0")),
                                      self.trace(path.with_name("1")), **read_json(path))
                for path in self.top.glob(f"*/{files.OUTCOME}")}
