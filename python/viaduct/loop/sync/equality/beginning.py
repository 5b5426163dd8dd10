"""Gives all ranks the first rank's parameters and buffers at the join, as DDP's constructor does.

The notes of a meeting carry their hashes, so sites that agree need no further exchange.
"""
from __future__ import annotations

import contextlib
import hashlib
import json
import os
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import BinaryIO

import torch

from ....common.tensors import likeness
from ....common.tensors.companions import BUFFERS, Companions, is_plain
from ....common.tensors.hashes import bytes_of
from ....common.tensors.inventory import Inventory
from ....common.tensors.local_shards import box_of, cut, is_distributed, local, whole
from ...mesh import layout, param_views
from ...mesh.site import Site
from ...state.frozen import Frozen
from ...state.reader import Source
from ...state.tensor_file import DTYPE_NAMES
from ..communicator import Communicator
from ..exchange.group import Group, Result, Tensors
from . import by_notes
from .by_notes import Table


def differing(tables: Collection[Table]) -> Table:
    """What another site has in the form of the first site, but with other values. Pure."""
    first, *others = tables
    return {name: row for name, row in first.items() if any(
        name in other and other[name][1:3] == row[1:3] and other[name].bits != row.bits
        for other in others)}


def _pieces(tensor: torch.Tensor) -> list[torch.Tensor]:
    """So that no rank needs memory for a further model."""
    part = local(tensor)
    return [cut(part, whole(part.shape), box) for box in layout.split(
        whole(part.shape), by_notes.PIECE_BYTES // part.element_size())]


def write_tensors(file: BinaryIO, tensors: Tensors) -> None:
    file.write(json.dumps(list(tensors)).encode() + b"\n")
    file.writelines(bytes_of(piece) for each in tensors.values() for piece in _pieces(each))


def read_tensors(file: BinaryIO, tensors: Tensors) -> list[str]:
    """Returns the names of those that it has filled."""
    names: list[str] = json.loads(file.readline())
    with torch.inference_mode():
        for piece in (piece for name in names for piece in _pieces(tensors[name])):
            piece.copy_(torch.frombuffer(bytearray(file.read(piece.nbytes)), dtype=piece.dtype)
                        .view(piece.shape))
    return names


class Beginning:
    """All methods are collective. Make it before anything changes the script's weights."""

    def __init__(self, site: Site, named: Mapping[str, object], parameters: Tensors,
                 frozen: Frozen, shares_buffers: bool) -> None:
        self._site, self._named, self._parameters = site, named, parameters
        self._frozen, self._shares_buffers = frozen, shares_buffers
        self._own = likeness.samples(parameters)
        self._summed = {name for name, each in parameters.items() if not param_views.is_fixed(each)}
        self._is_sharded = any(site.share(lambda: any(map(is_distributed, parameters.values()))))
        self._file: Path | None = None
        self._writes = False
        self._replaced: set[str] = set()    # by another site's values
        self._renewed: set[str] = set()     # parameters, by any other rank's
        self.began_apart = False        # from the first rank of the site
        self.table: Table = {}          # when the join returns
        self.later: Tensors = {}        # weights that had trained values then
        self.uneven: list[str] = []     # buffers that stay different, probably by mistake

    def _tensors(self, without: Collection[str] = ()) -> dict[str, torch.Tensor]:
        inventory = Inventory(self._site.model, self._named)
        buffers = inventory.buffer_tensors() if self._shares_buffers or self._is_sharded else {}
        ignored = {prefix + name for prefix, module in inventory.modules.items()
                   for name in getattr(module, "_ddp_params_and_buffers_to_ignore", ())}
        found = {**inventory.parameters,
                 **{BUFFERS + name: each for name, each in buffers.items() if name not in ignored}}
        return {name: each for name, each in found.items()
                if name not in without and is_plain(each)}

    def _survey(self, tensors: Tensors) -> Table:
        """Without the buffers in which the ranks of a sharded model differ."""
        table = by_notes.survey(self._site, tensors, {
            name: start.hash for name, start in self._frozen.starts.items()
            if name not in self._replaced})
        own = {name for name, row in table.items()
               if name.startswith(BUFFERS) and not (row.is_even or self._shares_buffers)}
        self.uneven = sorted(name[len(BUFFERS):] for name in own if "float" in table[name].dtype
                             and self._site.size == self._site.data_size)
        return {name: row for name, row in table.items() if name not in own}

    def at_join(self) -> None:
        """After Sums.equalize."""
        self._note_renewed()
        self.began_apart = bool(self._renewed)
        self.inside_site()

    def inside_site(self) -> None:
        """For all that Sums.equalize leaves out, or that the script has named since."""
        if self._site.size > 1:
            tensors = self._tensors(without=self._summed)
            uneven = {name: row for name, row in self._survey(tensors).items() if not row.is_even}
            by_notes.unite(self._site, uneven, tensors, by_notes.inside(self._site))
        self._renew_copies()

    def before_meeting(self, prefix: str) -> None:
        """A restarted script gets the values that it had got at first. prefix: in shared memory."""
        tensors, site = self._tensors(), self._site
        key = hashlib.sha256(repr([(name, each.dtype, box_of(each))
                                   for name, each in tensors.items()]).encode()).hexdigest()[:16]
        path = self._file = Path(f"{prefix}-first-{key}")
        places = site.share(lambda: (site.rank - site.local_rank, key, path.exists()))
        self._writes = places.index(places[site.rank]) == site.rank
        if all(exists for _, _, exists in places):
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                self._replaced.update(read_tensors(file, tensors))
            self._note_renewed()
            self._renew_copies()
        self.table = self._survey(tensors)

    def from_first_site(self, tables: Mapping[str, Table], group: Group,
                        comm: Communicator) -> None:
        """The run begins. tables: by site."""
        rows, source = differing(tables.values()), next(iter(tables))
        if not rows:
            return
        tensors = self._tensors()
        held = {name: each for name, each in self._parameters.items() if name in rows
                and name in self._summed and param_views.real_dtype(each) != torch.float64}
        summed = {name for each in self._site.share(lambda: list(held)) for name in each}
        if summed:
            result = comm.exchange("copy", values=held if source == group.name else {})
            if source in result.sites:      # else the first comparison finds another source
                group.mean(result, held, 1)
        by_notes.unite(self._site, {name: rows[name] for name in rows.keys() - summed}, tensors,
                       by_notes.across(comm, {}), gives=source == group.name)
        self._adopt(differing([rows, self.table]), tensors)

    def from_saved(self, first: Table, open_state: Callable[[], Source]) -> None:
        """The run has begun. Of what differs, only the present values are left."""
        if not (rows := differing([first, self.table])):
            return
        tensors = self._tensors()
        source = open_state()
        for name, each in tensors.items():
            key, shape = name if name.startswith(BUFFERS) else f"parameters/{name}", (*each.shape,)
            if name in rows and source.has(key, DTYPE_NAMES[each.dtype], shape):
                with torch.inference_mode():
                    source.read(key, shape, box_of(each), local(each), source.rank)
        if source.is_checkpoint:
            source.close()
        self.later = {name: each for name, each in self._parameters.items()
                      if name in rows and each.requires_grad}
        self._adopt(rows, tensors)

    def _adopt(self, rows: Table, tensors: Tensors) -> None:
        self.table.update(rows)
        self._replaced.update(rows.keys() & tensors.keys())
        self._note_renewed()
        self._renew_copies()
        if not (rows and self._file and self._writes):
            return
        part = self._file.with_name(f"{self._file.name}-part")
        try:
            with open(part, "wb", opener=lambda path, flags: os.open(
                    path, flags | os.O_NOFOLLOW, 0o600)) as file:
                write_tensors(file, {name: tensors[name] for name in self._replaced})
            part.replace(self._file)
        except OSError:     # the seals need that memory more, and report its lack
            part.unlink(missing_ok=True)

    def rest(self) -> Table | None:
        """For the note of the first comparison: the script may have named or filled more."""
        table = self._survey(self._tensors(without=self._summed))
        return table if table and self._site.rank == 0 else None

    def take_rest(self, result: Result, site: str, comm: Communicator) -> Collection[str]:
        """After that comparison. Returns the names that are equal now."""
        rows = differing([by_notes.table_of(each or {})
                          for each in by_notes.values_of(result).values()])
        by_notes.unite(self._site, rows, self._tensors(), by_notes.across(comm, {}),
                       gives=site == next(iter(result.sites)))
        return rows

    def _note_renewed(self) -> None:
        self._renewed = {name for name, now in likeness.samples(self._parameters).items()
                         if not torch.equal(now.values, self._own[name].values)}

    def _renew_copies(self) -> None:
        """Master weights and averages that the script has made of weights that are now replaced."""
        if not self._renewed:
            return
        companions = Companions(self._site.model, self._named, ())
        found = {name: each for name, each in companions.found.items()
                 if name not in companions.inventory.parameters and not name.startswith(BUFFERS)}
        own = likeness.samples(companions.tensors(found))
        paired = likeness.pairs(found, own, self._own)
        # Zeros alone prove nothing.
        groups = {found[name].group for name in paired if own[name].values.float().diff().any()}
        stale = [name for name in paired
                 if paired[name] in self._renewed and found[name].group in groups]
        with torch.inference_mode():
            for name in stale:
                local(found[name].tensor).copy_(local(self._parameters[paired[name]]))
        companions.keep(stale)
