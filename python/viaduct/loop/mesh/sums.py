"""Means of a site's gradients or weights, whatever its mesh, and their way to and from the link.

The site's value of an element is the mean over the ranks that hold it; no value counts as zero.
All methods are collective, with the same `used` and `scale` on all ranks.
"""
from __future__ import annotations

import functools
import hashlib
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor

from ..tensors.local_shards import Box, cut, whole
from . import layout, models, param_views, reduce, transport_check, transports
from .layout import Piece
from .param_views import ROWS, Holding
from .site import Site

Names = tuple[str, ...]
PIECE_ELEMENTS = 1 << 17    # stay in a core's cache while they are added, scaled and copied


class Sums:
    """modules: those outside the site's model that own some of the parameters."""

    def __init__(self, site: Site, parameters: Mapping[str, Tensor],
                 modules: Iterable[torch.nn.Module] = ()) -> None:
        self._site = site
        self._held: dict[str, Holding] = {}
        self._boxes: dict[str, Box] = {}                # this rank's, with the flags of rows
        self._shapes: dict[str, tuple[int, ...]] = {}   # the rest is equal on all ranks
        self._cells: dict[str, list[layout.Cell]] = {}
        self._dtypes: dict[str, str] = {}
        self._fixed: set[str] = set()
        self._wires: dict[torch.device, Any] = {}
        self._route = functools.lru_cache(maxsize=8)(self._make_route)
        trained = self._unite(site.share(lambda: self._describe(parameters, modules)))
        self._chunks = layout.chunks_of(self._shapes)
        self._owners = layout.spread_owners([chunk.elements for chunk in self._chunks],
                                            [chunk.tensor in trained for chunk in self._chunks],
                                            site.size)
        self.chunks = [(chunk.name, chunk.elements) for chunk in self._chunks]
        self.own = range(*(bisect_left(self._owners, site.rank + i) for i in (0, 1)))

    def _describe(self, parameters: Mapping[str, Tensor],
                  modules: Iterable[torch.nn.Module]) -> dict[str, Any]:
        sparse = {id(weight) for module in (self._site.model, *modules)
                  for weight in models.sparse_weights(module)}
        found = {}
        for name, p in parameters.items():
            models.check_parameter(name, p)
            held = self._held[name] = Holding(name, p)
            self._boxes[name] = held.box
            found[name] = (held.shape, str(param_views.real_dtype(p)), held.box, p.requires_grad,
                           param_views.is_fixed(p))
            if id(p) in sparse:
                box = self._boxes[name + ROWS] = whole((p.shape[0] + 2,))
                found[name + ROWS] = (box.count, str(torch.float32), box, p.requires_grad, False)
        return found

    def _unite(self, ranks: list[dict[str, Any]]) -> set[str]:
        """Takes in all ranks' tensors, and returns the names of the trainable ones."""
        boxes: dict[str, list[tuple[int, Box]]] = {}
        trained = set()
        for rank, tensors in enumerate(ranks):
            for name, (shape, dtype, box, trains, fixed) in tensors.items():
                boxes.setdefault(name, []).append((rank, Box(*map(tuple, box))))
                first = (self._shapes.setdefault(name, tuple(shape)),
                         self._dtypes.setdefault(name, dtype))
                if first != (tuple(shape), dtype):
                    raise ValueError(
                        f"'{name}' is {first[1]} {first[0]} on rank {boxes[name][0][0]} and "
                        f"{dtype} {tuple(shape)} on rank {rank}. One name means one tensor: let "
                        "pipeline stages and experts keep the names that they have in the whole "
                        "model (an nn.ModuleDict does), and make shards DTensors.")
                trained.update([name] if trains else [])
                self._fixed.update([name] if fixed else [])
        cells_of = functools.cache(layout.cells_of)     # layers repeat
        for name, held in boxes.items():
            cells = cells_of(self._shapes[name], tuple(held))
            if cells is None:
                raise ValueError(f"some elements of '{name}' are on no rank of this site. Give "
                                 "viaduct.join the model on every rank of its mesh.")
            self._cells[name] = cells
        return trained

    def _make_route(self, kind: str, names: Names, element_bytes: int) -> layout.Route:
        site = self._site
        most = transports.message_bytes(site.size) // element_bytes
        cells = ((name, cell) for name in names for cell in self._cells[name])
        pieces: Iterable[Piece]
        if kind == "average":
            pieces = layout.cell_pieces(cells, site.size, min(most, PIECE_ELEMENTS))
        elif kind == "equalize":
            pieces = (Piece(name, box, ranks, ranks[0])
                      for name, (box, ranks) in cells if len(ranks) > 1)
        else:
            wanted = set(names)
            pieces = (piece for i, chunk in enumerate(self._chunks) if chunk.tensor in wanted
                      for piece in layout.chunk_pieces(i, chunk, self._cells[chunk.tensor],
                                                       self._owners[i], kind == "first"))
        return layout.route_of(pieces, site.rank, site.size, most)

    def _begin(self, call: str, used: Collection[str], scale: float) -> tuple[Names, Any]:
        """The names that move, in order, and the wire. Ranks wait here, and not inside NCCL."""
        unknown = sorted(name for name in used if name not in self._shapes)
        if unknown:
            raise ValueError(f"no rank of this site had '{unknown[0]}' at viaduct.join. Make all "
                             "parameters before, and freeze those that are trained later.")
        moving = set(used) - self._fixed
        names = tuple(sorted(moving | {name + ROWS for name in moving
                                       if call != "equalize" and name + ROWS in self._shapes}))
        held = [self._held[name] for name in names if name in self._held]
        dtypes = {each.name: dtype for each in held if self._dtypes[each.name] != (
            dtype := str(param_views.real_dtype(each.parameter)))}
        if self._site.size == 1:
            self._dtypes.update(dtypes)
            return names, None
        gpu = next((each.parameter.device for each in self._held.values()
                    if each.parameter.is_cuda), None) if transports.has_nccl() else None
        asked = hashlib.sha256("\n".join((call, repr(float(scale)), *names)).encode()).hexdigest()
        found = self._site.share(lambda: (asked, dtypes, gpu is not None))
        for rank, (its, changed, _) in enumerate(found):
            if its != asked:
                raise ValueError(f"ranks {self._site.rank} and {rank} of this site want different "
                                 "sums. All must make the same calls in the same order.")
            self._dtypes.update(changed)
        device = (transport_check.proven(self._site, gpu) if gpu and all(has for _, _, has in found)
                  else torch.device("cpu"))
        if device not in self._wires:
            self._wires[device] = (transports.cpu_wire(self._site) if device.type == "cpu"
                                   else transports.Collective(self._site, device))
        return names, self._wires[device]

    def _in(self, views: Mapping[str, Tensor]) -> reduce.Find:
        def find(piece: Piece) -> Tensor | None:
            view = views.get(piece.tensor)
            return None if view is None else cut(view, self._boxes[piece.tensor], piece.box)
        return find

    def _in_chunks(self, memory: Callable[[int], Tensor]) -> reduce.Find:
        def find(piece: Piece) -> Tensor:
            box = self._chunks[piece.chunk].box
            return cut(memory(piece.chunk).view(box.count), box, piece.box)
        return find

    def _given(self, names: Names,
               values: Mapping[str, Tensor]) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """The values, dense and placed like their parameters; and the flags of their rows."""
        dense, flags = {}, {}
        for name in (name for name in names if name in self._held):
            value = values.get(name)
            if name + ROWS in self._boxes:
                flags[name + ROWS] = param_views.touched_rows(value, self._shapes[name][0])
            if value is None:
                continue
            if value.layout == torch.strided:
                dense[name] = self._held[name].placed(value)
            elif value.is_sparse and value.sparse_dim() == 1 and name + ROWS in flags:
                dense[name] = param_views.to_dense(value)
            else:
                raise ValueError(f"'{name}' has a sparse gradient, but is not the weight of an "
                                 "nn.Embedding or nn.EmbeddingBag with sparse=True. Use one of "
                                 "these, or a dense gradient.")
        return dense, flags

    def _views(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        return {name: self._held[name].view(tensor) for name, tensor in tensors.items()}

    def _apart(self, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
        """Views to write to. Autograd may give two parameters the same memory as their gradient;
        the second is replaced by a copy."""
        views, seen = self._views(tensors), set()
        for name, view in views.items():
            address = view.data_ptr()
            if address and address in seen:
                tensors[name] = tensors[name].clone()
                views[name] = self._held[name].view(tensors[name])
            seen.add(address)
        return views

    def _refuse_float64(self, names: Names) -> None:
        for name in names:
            if self._dtypes[name] == "torch.float64":
                raise ValueError(f"'{name}' has double precision, and sums between sites are fp32, "
                                 "which would round it. Make it float32 (complex64), freeze it, "
                                 "or train at one site.")

    @torch.no_grad()
    def equalize(self) -> None:
        """Replicas take the values of their lowest holder, as in DDP's constructor."""
        names, wire = self._begin("equalize", [n for n in self._shapes if not n.endswith(ROWS)], 1)
        find = self._in(self._views({name: self._held[name].parameter
                                     for name in names if name in self._held}))
        for text in sorted({self._dtypes[name] for name in names}):
            dtype = getattr(torch, text.split(".")[1])
            same = tuple(name for name in names if self._dtypes[name] == text)
            reduce.to_holders(self._make_route("equalize", same, dtype.itemsize), wire, dtype,
                             find, find, lambda _: 1)

    @torch.no_grad()
    def average(self, values: Mapping[str, Tensor], scale: float,
                used: Collection[str]) -> dict[str, Tensor]:
        """The site's value * scale of each used tensor that this rank holds. Mostly in place, but
        only the returned tensors count."""
        names, wire = self._begin("average", used, scale)
        if self._site.size == 1 and scale == 1 and all(name in values for name in used):
            return {name: value if value.is_sparse else self._held[name].placed(value)
                    for name in names if (value := values.get(name)) is not None}
        found, flags = self._given(names, values)
        found.update({name: self._held[name].new().zero_() for name in names
                      if name in self._held and name not in found})
        find = self._in({**self._apart(found), **flags})
        for dtype in reduce.WIDE:
            same = tuple(name for name in names
                         if (self._dtypes[name] == "torch.float64") == (dtype == torch.float64))
            reduce.among_holders(self._route("average", same, dtype.itemsize), wire, dtype, find,
                                _scales(scale))
        for key, rows in flags.items():
            name = key[:-len(ROWS)]
            like = values[name] if name in values else found[name]
            found[name] = param_views.as_given(found[name].to(like.dtype), rows)
        return found

    @torch.no_grad()
    def collect(self, values: Mapping[str, Tensor], scale: float, outbox: Callable[[int], Tensor],
                used: Collection[str], first_only: bool = False) -> list[int]:
        """Writes the site's value * scale into the own chunks of the used tensors, and returns
        these. first_only: the lowest holder's value instead of the mean."""
        names, wire = self._begin(f"collect {first_only}", used, scale)
        self._refuse_float64(names)
        dense, flags = self._given(names, values)
        reduce.to_owners(self._route("first" if first_only else "chunks", names, 4), wire,
                        self._in({**self._views(dense), **flags}), self._in_chunks(outbox),
                        _scales(scale))
        return self.own_chunks(names)

    def own_chunks(self, used: Collection[str]) -> list[int]:
        """Of these tensors, with the flags of their rows. Not collective."""
        wanted = {*used, *(name + ROWS for name in used)}
        return [index for index in self.own if self._chunks[index].tensor in wanted]

    @torch.no_grad()
    def deliver(self, inbox: Callable[[int], Tensor], used: Collection[str], scale: float,
                into: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """The chunks * scale of each used tensor that this rank holds: in place where `into` has a
        dense tensor that is placed like the parameter. Only the returned tensors count."""
        names, wire = self._begin("deliver", used, scale)
        self._refuse_float64(names)
        found = {name: into[name] if name in into and held.takes(into[name]) else held.new()
                 for name in names if (held := self._held.get(name)) is not None}
        flags = {name + ROWS: param_views.touched_rows(None, self._shapes[name][0])
                 for name in found if name + ROWS in self._boxes}
        reduce.to_holders(self._route("chunks", names, 4), wire, torch.float32,
                         self._in_chunks(inbox), self._in({**self._apart(found), **flags}),
                         _scales(scale))
        for key, rows in flags.items():
            name = key[:-len(ROWS)]
            if found[name] is not into.get(name):
                found[name] = param_views.as_given(found[name], rows)
        return found


def _scales(scale: float) -> reduce.Scale:
    return lambda piece: 1 if piece.tensor.endswith(ROWS) else scale
