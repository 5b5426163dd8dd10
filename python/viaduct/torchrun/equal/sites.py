"""Joins the parents of several sites for the comparison of what their programs read. No torch."""
from __future__ import annotations

import functools
import os
import secrets
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent import futures
from pathlib import Path
from typing import Any, Callable

from ...common.messages.place import Place
from ...common.traces import Files
from ...consistency.facts import Notice
from ..folder.live import writers
from ..version.pinned import Pins
from . import arguments, differences, listings, trace
from .comparison import TURN_S, Comparison
from .digests import Digests
from .disk import Disk
from .folders import Folders
from .peers import Peers
from .places import INPUT, Places, Roots

KEY_BYTES = 32
SAMPLERS_MAX = 1000
QUIET_NS = 2_000_000_000    # then a site no longer counts as filling a folder
ANSWER_S = 4.0      # less than other ranks wait before they report the loss of this one


def _is_open(path: str) -> bool:
    real = Path(os.path.realpath(path))
    return bool(writers.open_files(real.parent, [real.name]))


class Sites:
    """A parent's part in comparing the sites. Only a site's first has a disk and a comparison."""

    def __init__(self, place: Place, peers: Peers, places: Places, pins: Pins,
                 traces: Sequence[Files], notice: Notice, is_own_loop: bool = False) -> None:
        """Begins to serve. traces: of this parent's programs. notice: blocks if it stops the run.

        is_own_loop: each site may have its own arguments, and may make its own data.
        """
        self._is_own_loop = is_own_loop
        self._place, self._peers, self._places, self._notice = place, peers, places, notice
        self._firsts = [place.ranks_of(site)[0] for site in range(len(place.sites))]
        first, name = self._firsts[place.site], place.sites[place.site].name
        self._traces = [trace.Trace(files, lambda text: peers.send([first], "records", text))
                        for files in traces]
        self._disk = Disk(places, pins, f"{os.environ['VIADUCT_RUN']}/state/written-{name}",
                          min(files.began_ns for files in traces)) if place.rank == first else None
        self._digests: futures.Future[Digests] = futures.Future()
        self._comparison: futures.Future[Comparison] = futures.Future()
        self._sorter: futures.Future[listings.Sorter] = futures.Future()
        self._has_begun = threading.Event()     # the arguments are compared
        self._has_stepped = False
        self._key = secrets.token_hex(KEY_BYTES)    # only rank 0's counts
        self._telling = threading.Lock()
        self._told: set[str] = set()
        self._lengths: dict[str, tuple[int, int]] = {}      # at rank 0: with the site
        self._serve()
        peers.spawn(self._begin)
        peers.spawn(self._keep_pumping)

    def _serve(self) -> None:
        def later(name: str) -> Any:
            return lambda *given: getattr(self._comparison.result(), name)(*given)

        sent: dict[str, Callable[..., None]] = {"watch": self._watch}
        if disk := self._disk:
            sent.update(records=disk.take, listed=disk.take_listed,
                        written=lambda _, paths: disk.written_elsewhere.extend(paths))
        source = functools.cache(lambda: listings.Source(self._places, self._digests.result()))
        self._peers.serve({
            "pump": self._pump, "is_open": _is_open, "clock": time.time_ns,
            "key": lambda: self._key, "roots": lambda: self._places.roots,
            "arguments": self._hidden_arguments, "tell": self._tell_once,
            "length": self._take_length, "orders": lambda *given: source().orders(*given),
            "check": lambda questions: self._comparison.result().answers.check(questions),
            "gather": later("gather"), "settle": self._settle, "in_vain": later("in_vain"),
            "unequal": self._unequal, "is_filling": self._is_filling,
            "members": lambda *given: self._folders().members(*given),
        }, sent)

    def _unequal(self, digests: Sequence[Sequence[str]]) -> list[str]:
        """Returns the paths for which this node has another file."""
        of_file = self._digests.result().of_file
        return [path for path, digest in digests
                if self._places.kind(path) == INPUT and of_file(path, 0)[0] not in (digest, "")]

    def _is_filling(self) -> bool:
        return bool(self._disk and not self._has_stepped and self._disk.quiet_ns() < QUIET_NS)

    def _folders(self) -> Folders:
        assert self._disk
        return Folders(self._disk, self._digests.result())

    def _compare_folders(self) -> None:
        if self._disk and self._disk.listed:
            roots: Roots = self._peers.call(0, "roots")
            for counts, example in self._folders().incomplete(
                    roots, functools.partial(self._peers.call, 0, "members")):
                self._tell(differences.STOP, differences.of_series(
                    self._names(0, self._place.site), counts, example))

    def _watch(self, _sender: int, paths: Sequence[str]) -> None:
        for each in self._traces:
            each.watch(paths)

    def _pump(self) -> None:
        for each in self._traces:
            each.pump()

    def _keep_pumping(self) -> None:
        while True:
            time.sleep(TURN_S)
            self._pump()

    def _begin(self) -> None:
        place, peers = self._place, self._peers
        self._digests.set_result(digests := Digests(bytes.fromhex(peers.call(0, "key"))))
        others = [rank for rank in (self._firsts if self._disk else [0]) if rank != place.rank]
        roots = dict(zip(others, peers.call_all(others, "roots")))
        if place.site:
            self._sorter.set_result(listings.Sorter(
                self._places, digests, roots[0],
                functools.partial(peers.call, 0, "orders", place.rank),
                functools.partial(peers.call, 0, "is_filling"),
                functools.partial(peers.send, [self._firsts[place.site]], "listed")))
        if self._disk:
            comparison = Comparison(place, self._disk, peers, digests, roots, self._tell)
            self._comparison.set_result(comparison)
            asked = [] if self._is_own_loop else others
            for rank, other in zip(asked, peers.call_all(asked, "arguments")):
                if options := arguments.differing(self._arguments(), other, digests.of_text):
                    self._tell(differences.ARGUMENTS, differences.of_arguments(
                        self._names(place.site, place.site_of(rank)), options))
            self._has_begun.set()
            comparison.run()

    def _names(self, *sites: int) -> list[str]:
        return [self._place.sites[site].name for site in sorted(sites)]

    def _arguments(self) -> dict[str, str]:
        """Returns digests of the arguments, or word_for() of a path. A word may be a secret."""
        digest, places = self._digests.result().of_text, self._places
        return {name: arguments.word_for(value) if name in places.path_values else digest(value)
                for name, value in places.values.items()}

    def _hidden_arguments(self) -> dict[str, str]:
        digest = self._digests.result().of_text
        return {digest(name): value for name, value in self._arguments().items()}

    def _tell(self, kind: str, text: str) -> None:
        self._peers.call(0, "tell", kind, text)

    def _tell_once(self, kind: str, text: str) -> None:
        """Tells each kind once, as both sites of a pair may find it. After a stop, callers wait."""
        with self._telling:
            if kind not in self._told:
                self._told.add(kind)
                self._notice(kind, text)

    def _take_length(self, site: int, key: str, where: str, length: int) -> None:
        if key in self._lengths or len(self._lengths) < SAMPLERS_MAX:
            other = self._lengths.setdefault(key, (site, length))
            if other[1] != length:
                sites, lengths = zip(*sorted([other, (site, length)]))
                self._tell_once(differences.LENGTHS,
                                differences.of_lengths(self._names(*sites), lengths, where))

    def _settle(self, is_end: bool) -> None:
        self._has_begun.wait()
        self._comparison.result().settle(is_end)
        self._compare_folders()

    # ---- what the rank's own parent calls ----
    def order_listings(self, folder: str) -> dict[str, str]:
        """Serves preload/order.c in that private folder, and returns the program's variables."""
        if not self._place.site:
            return {}
        listings.listen(folder, lambda request: self._sorter.result().answer(request))
        return {listings.VARIABLE: folder}

    def note_length(self, key: str, where: str, length: int) -> None:
        self._peers.call(0, "length", self._place.site, key, where, length)

    def settle(self, is_end: bool) -> None:
        """Lets all sites compare their reads so far. It never returns after a stop."""
        self._peers.call_all(self._firsts, "gather")
        self._peers.call_all(self._firsts, "settle", is_end)

    def after_first_step(self, modules: Mapping[str, str]) -> None:
        """Holds the site's first rank, so that no save follows a difference at the start."""
        if self._disk:
            comparison = self._comparison.result()
            comparison.take_modules(dict(modules))
            self.settle(is_end=False)
            comparison.compare_misses(is_first_step=True)
            # A later command of a shell script reads outputs.
            if not (self._has_stepped or self._is_own_loop):
                self._has_stepped = True
                comparison.compare_made()

    def likely_cause(self, output: str) -> str:
        """Explains a program's failure. A file that differs stops the run meanwhile."""
        misses: list[Sequence[str]] = []

        def ask() -> None:
            own = self._place.site
            found = self._peers.call_all(self._firsts, "in_vain")
            misses.extend(each for some in [found.pop(own), *found] for each in some)
            self.settle(is_end=False)

        self._peers.spawn(ask).join(ANSWER_S)
        return differences.likely_cause(misses, output)
