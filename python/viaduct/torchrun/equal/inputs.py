"""What a rank's parent does about its program's inputs. No torch.

If the program fails, the error names the paths that a site has looked for in vain and that another
site has. The run still restarts, because libraries report a missing file in their own words, and
the cause is only a guess.
"""
from __future__ import annotations

import contextlib
import os
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Callable

from ...common import traces
from ...common.messages.mail import Mail, WorldLost
from ...common.messages.place import Place
from ...consistency import facts
from ..folder.exchange.wires import Wires
from ..folder.program import missing
from ..version import imported, pinned, reading
from .peers import Peers
from .places import Places
from .sites import Sites


def _received_settings(argv: Sequence[str], pins: pinned.Pins) -> Iterator[tuple[str, str]]:
    """Yields the name and checksum of each configuration file that came with the site's token,
    unless the program has rewritten it."""
    for name, path in pinned.received(os.environ["VIADUCT_RUN"]):
        if (not name.endswith(".py") and pinned.is_a_setting(name.removeprefix("./"), argv)
                and not pins.own.has(path)):
            with contextlib.suppress(OSError):
                yield name, facts.checksum(path)


class Inputs:
    def __init__(self, place: Place, mail: Mail | None, argv: Sequence[str], saves: str | None,
                 notice: facts.Notice, pins: pinned.Pins) -> None:
        """Prepares the handlers. saves: checkpoint.folder. notice: blocks if it stops the run."""
        self._place, self._mail, self._argv, self._notice = place, mail, argv, notice
        self._saves, self._pins = saves, pins
        self._root = os.path.realpath(saves) if saves else ""
        self._began_s = time.time()
        self._only_one_notice = threading.Lock()
        self._samplers = Counter[str]()
        self._sites: Sites | None = None
        self.handlers: dict[str, Callable[..., None]] = {
            imported.REQUEST: self.take_imported, "sampler": self._take_sampler}

    def begin(self, local: Sequence[str], folder: str,
              failed: Callable[[Exception], None]) -> dict[str, str]:
        """Starts the comparison, and returns the variables for the rank's program.

        local: worker.local. folder: the parent's private one. failed: gets a thread's error.
        """
        place, run = self._place, os.environ["VIADUCT_RUN"]
        if place.rank == place.ranks_of(place.site)[0]:
            received = list(_received_settings(self._argv, self._pins))
            facts.tell(self._notice, "script", dict(received[:facts.FILES_MAX]))
        if len(place.sites) == 1:
            return {}
        places = Places(self._argv, self._saves, local, os.environ,
                        [folder, *(f"{run}/{name}" for name in ("state", "ckpt", "log"))])
        files = traces.in_folder(f"{folder}/reads")
        self._sites = Sites(place, Peers(Wires(self._mail, place.rank, failed)), places,
                            self._pins, [files], self._notice)
        return {**files.variables, **self._sites.order_listings(f"{folder}/reads")}

    def take_imported(self, modules: imported.Modules, has_stepped: bool) -> None:
        """Keeps and compares the modules. Only the running program shows where it found them."""
        _, left_out = imported.keep(os.environ["VIADUCT_RUN"], self._argv, modules, self._began_s)
        if left_out and self._only_one_notice.acquire(blocking=False):
            self._notice(reading.NOTICE, left_out)
        if has_stepped and self._sites:
            self._sites.after_first_step({name: each[0] for name, each in modules.items()})

    def _take_sampler(self, calls: str, where: str, length: int) -> None:
        self._samplers[calls] += 1      # a shell script may train several times
        if self._sites:
            self._sites.note_length(f"{self._samplers[calls]} {calls}", where, length)

    def finish(self) -> None:
        """Holds the end of the run until the sites have compared what they have read."""
        if self._sites and self._place.rank == 0:
            self._sites.settle(is_end=True)

    def hint(self, error: str, output: str) -> str:
        """Names the files that may have caused this error of the rank's program, if any."""
        try:
            return missing.hint(self._place, self._mail, self._root, error) or (
                self._sites.likely_cause(output[-4000:]) if self._sites else "")
        except WorldLost:
            return ""
