"""Joins the parts that give a site its contents.

A site reads its own new files before it fetches others at full speed, unless a rank waits for one.
The sites often write the same tensors, and a disk is faster than the link.
"""
from __future__ import annotations

from pathlib import Path

from ....common.native import encrypted
from ..exchange.journal import home_of
from ..exchange.sites import Sites
from ..exchange.wires import Wires
from ..files.placing import Scratch
from .catalog import Catalog
from .pool import Pool
from .staging import Stager
from .transfer import Transfer

EXPIRE_S = 1.0


class Supply:
    def __init__(self, pool_folder: Path, root: Path, sites: Sites, wires: Wires) -> None:
        self.sites, self.wires = sites, wires
        state = home_of(name := sites.names[sites.own])
        state.mkdir(parents=True, exist_ok=True)
        # With a key, the run directory must not hold the program's plain files.
        self.scratch = Scratch(root, None if encrypted.suffix_in(state) else state, name)
        self.pool = Pool(pool_folder)
        self.catalog = Catalog(self.pool)
        self.stager = Stager(self.catalog, wires, root, sites.own)
        self.transfer = Transfer(self.catalog, wires, sites.others)
        self.stager.announce_piece = self.transfer.announce_piece
        self.stager.announce_blocks = self.transfer.announce_blocks if sites.others else None

    def keep_tidy(self) -> None:
        """Frees what nobody needs, from now on."""
        def expire() -> None:
            while not self.wires.ended.wait(EXPIRE_S):
                if awaited := self.catalog.expire():
                    self.stager.announce([(key, []) for key in awaited])

        self.pool.sweep()
        self.wires.spawn(expire)
