"""What cli/rehearsal/rehearse_unchanged.c asks of one leg, and what the earlier legs have left."""
from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from ..folder.files import names, rules
from . import files
from .compare import Trace
from .verdict import Leg
from .views import View
from .watching import Start

STALL_S_PER_STEP = 60.0     # for each of --steps


class Orders:
    def __init__(self, given: dict[str, Any]) -> None:
        self.folder = Path(given["folder"], given["leg"])
        self.steps: int = given["steps"]
        self.command: list[str] = [given["program"], *given["args"]]
        self.env: list[str] = given["env"]
        self.settings = json.loads(given["settings"])       # VIADUCT_LOOP
        names.use(rules.of_spec(self.settings["torchrun"]))
        self.sites: list[dict[str, Any]] = given["sites"]
        self.ranks = [f"{site['name']}/{rank}" for site in self.sites
                      for rank in range(site["ranks"])]
        self.views = [View(**each, working=os.path.realpath(given["working"]),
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
        return [files.read_lines(start / files.UPDATES.format(rank))
                for rank in range(len(self.ranks))]

    def legs(self) -> dict[str, Leg]:
        return {path.parent.name: Leg(self.trace(path.with_name("0")),
                                      self.trace(path.with_name("1")), **files.read(path))
                for path in self.folder.parent.glob(f"*/{files.OUTCOME}")}
