"""What the spec says about the training. The agent puts it into the environment."""
from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterable
from typing import NamedTuple


class LocalSteps(NamedTuple):
    """sync.between of a spec with `mode: local`."""

    every: int
    growth: int
    lr: float
    momentum: float


class DataSource(NamedTuple):
    """An entry of data.sources."""

    name: str
    share: float = 1.0
    residency: tuple[str, ...] = ()     # empty: it is not restricted
    waits: bool = True                  # the run makes no step without it

    def permits(self, site: str) -> bool:
        return not self.residency or site in self.residency


class Settings(NamedTuple):
    """The defaults are those of a script outside a run."""

    site: str = ""
    sites: tuple[str, ...] = ("",)
    seed: int = 0
    checkpoint_every: int = 0
    checkpoint_keep: int = 0
    seal_every: int = 1
    local: LocalSteps | None = None
    # The script owns these. A spec that has them must agree.
    batch: int | None = None
    epochs: int | None = None
    steps: int | None = None
    checkpoint_every_s: int = 0     # instead of checkpoint_every
    # Of local steps at several sites; 0: none.
    overlap: int = 0
    density: float = 0.0            # of the codec top-k
    hub: bool = False               # the first site has no ranks
    sources: tuple[DataSource, ...] = ()
    home: str = ""                  # with sources: the site of the machine that starts the run
    paced: bool = False             # no ram_every: with a GPU at some site, seals come by time
    ranks: tuple[int, ...] = ()     # of each of `sites`
    quorum: int = 0                 # of local steps at several sites; 0: all wait for each other
    replay: str = ""                # the record of loop/sync/sites/roster.py to repeat
    rolls_back: bool = False        # train.on_spike
    ends_in_mean: bool = False      # `outer: auto` at several sites
    waits: bool = False             # `wait: forever` at several sites
    compares_reads: bool = False

    @property
    def restricts(self) -> bool:
        """Whether this site may read a source that must not leave it."""
        return any(self.site in source.residency for source in self.sources)

    @property
    def across(self) -> bool:
        """Whether several sites may train."""
        return len(self.sites) - self.hub > 1

    @property
    def overrules(self) -> bool:
        """Whether finite weights can be a fault. A write through `.data` looks the same, and
        a correct script may make one."""
        return self.rolls_back or bool(self.quorum)

    def awaited_source(self, sites: Collection[str]) -> str:
        """One with `away: wait` that none of these sites may read; or nothing."""
        return next((source.name for source in self.sources
                     if source.waits and not any(map(source.permits, sites))), "")

    def awaited_site(self, members: Iterable[str], waiting: Collection[str]) -> str:
        """A member without which a synchronous step must not count; or nothing.

        waiting: the sites that have asked for a meeting in place of their gradients.
        """
        is_exact = self.waits and not self.local and not self.replay
        return next((site for site in members if is_exact and site in waiting), "")

    def shared(self) -> str:
        """What all sites must have alike, or they would make different exchanges."""
        late = [self.overlap, self.density] if self.overlap or self.density else []
        late += [True] if self.quorum else []
        late += [-1] if self.rolls_back else []
        late += [-2] if self.ends_in_mean else []
        return json.dumps([self.sites, self.seed, self.checkpoint_every, self.seal_every,
                           self.local, *late, *self.sources])


def is_torchrun() -> bool:
    """Whether this process belongs to a run with `parallel: torchrun`."""
    return '"torchrun": {' in os.environ.get("VIADUCT_LOOP", "")


def from_environment() -> Settings:
    """Of the run that started this process."""
    spec = json.loads(os.environ["VIADUCT_LOOP"])
    between, checkpoint, train = spec["between"], spec["checkpoint"], spec["train"]
    local = None
    if between["mode"] == "local":
        local = LocalSteps(between["every"], between["growth"], between["outer"]["lr"],
                           between["outer"]["momentum"])
    return Settings(os.environ.get("VIADUCT_SITE", spec["sites"][0]), tuple(spec["sites"]),
                    int(os.environ.get("VIADUCT_SEED", 1)), checkpoint["every"] or 0,
                    checkpoint["keep"] or 0, checkpoint["ram_every"] or 1, local,
                    train["batch"], train["epochs"], train["steps"],
                    checkpoint_every_s=checkpoint.get("every_s", 0),
                    overlap=between.get("overlap", 0), density=between.get("density", 0.0),
                    quorum=between.get("quorum", 0), replay=between.get("replay", ""),
                    rolls_back=train.get("on_spike") == "rollback",
                    ends_in_mean=between.get("ends_in_mean", False),
                    waits=between.get("waits", False), compares_reads="reads" in spec,
                    paced=not checkpoint["ram_every"], ranks=tuple(spec.get("ranks", ())),
                    hub=spec.get("ranks", [1])[0] == 0, home=spec.get("home", ""),
                    sources=tuple(DataSource(each["name"], each["share"], tuple(each["residency"]),
                                             each["waits"]) for each in spec.get("sources", ())))
