"""Averages a site's gradients or weights on any mesh, and moves them to and from the link.

The site's value of an element is the mean over the ranks that hold it; no value counts as zero.
All methods are collective, with the same `used` and `scale` on all ranks.
"""
from __future__ import annotations

import functools
import hashlib
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from ...common import timing
from ...common.tensors import devices
from ...common.tensors.local_shards import Box, cut, whole
from . import (
    batching,
    buckets,
    layout,
    models,
    nccl,
    param_views,
    reduce,
    transport_check,
    transports,
)
from .layout import Batch, Piece
from .param_views import ROWS, Holding
from .plans import Names, Plans, Turn
from .site import Site
from .tables import Table

OnBatch = Callable[[Batch, Tensor], object]
CPU = torch.device("cpu")


class Sums:
    """Averages tensors over the ranks that hold them, and divides them into chunks for the link.

    modules: those outside the site's model that own some of the parameters.
    """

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
        self._proofs = transport_check.Proofs(site)
        self._moving = functools.lru_cache(maxsize=8)(self._find_moving)
        self.device = _gpu_of(parameters.values())
        ranks = site.share(lambda: (self._describe(parameters, modules), self.device != CPU))
        self.on_gpus = all(has for _, has in ranks)     # at the join
        self._has_nccl = False                          # all ranks, in the latest call
        trained = self._unite([tensors for tensors, _ in ranks])
        self._chunks = layout.chunks_of(self._shapes)
        self._owners = layout.spread_owners([chunk.elements for chunk in self._chunks],
                                            [chunk.tensor in trained for chunk in self._chunks],
                                            site.size)
        self._plans = Plans(site.rank, site.size, self._chunks, self._owners, self._cells)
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

    # ---- what each call does ----
    def _find_moving(self, used: Names, with_rows: bool) -> Names:
        unknown = sorted(name for name in used if name not in self._shapes)
        if unknown:
            raise ValueError(f"no rank of this site had '{unknown[0]}' at viaduct.join. Make all "
                             "parameters before, and freeze those that are trained later.")
        moving = set(used) - self._fixed
        return tuple(sorted(moving | {name + ROWS for name in moving
                                      if with_rows and name + ROWS in self._shapes}))

    def _begin(self, call: str, used: Collection[str], scale: float) -> Names:
        """Checks that all ranks make the same call, and returns the names that move, in order.

        Ranks wait here, and not inside NCCL.
        """
        names = self._moving(tuple(used), call != "equalize")
        held = [self._held[name] for name in names if name in self._held]
        dtypes = {each.name: dtype for each in held if self._dtypes[each.name] != (
            dtype := str(param_views.real_dtype(each.parameter)))}
        if self._site.size == 1:
            self._dtypes.update(dtypes)
            return names
        has_group = nccl.is_there()
        if has_group and self.device == CPU:    # a script may move its model after the join
            self.device = _gpu_of(each.parameter for each in self._held.values())
        asked = hashlib.sha256("\n".join((call, repr(float(scale)), *names)).encode()).hexdigest()
        found = self._site.share(lambda: (asked, dtypes, has_group and self.device != CPU))
        for rank, (its, changed, _) in enumerate(found):
            if its != asked:
                raise ValueError(f"ranks {self._site.rank} and {rank} of this site want different "
                                 "sums. All must make the same calls in the same order.")
            self._dtypes.update(changed)
        self._has_nccl = all(has for _, _, has in found)
        return names

    def may_use(self, collective: transport_check.Trial) -> bool:
        """Returns whether the site makes this collective on its GPUs."""
        return self._has_nccl and self._proofs.passes(collective, self.device)

    def _wire(self, by_nccl: bool = False) -> Any:
        if by_nccl:     # its memory is free again during the forward pass
            return transports.Collective(self._site, self.device)
        if self._site.size > 1 and CPU not in self._wires:
            self._wires[CPU] = transports.cpu_wire(self._site)
        return self._wires.get(CPU)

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
        """Returns the values, dense and placed like their parameters, and their rows' flags."""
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
        """Returns views to write to.

        Autograd may give two parameters the same memory as their gradient; the second is replaced
        by a copy.
        """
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

    def _by_width(self, names: Names) -> Iterator[tuple[torch.dtype, Names]]:
        """Yields each type in which some of these tensors are added up, with their names."""
        for dtype in reduce.WIDE:
            if same := tuple(name for name in names if (
                    self._dtypes[name] == "torch.float64") == (dtype == torch.float64)):
                yield dtype, same

    # ---- inside the site ----
    @torch.no_grad()
    def equalize(self) -> None:
        """Gives replicas the values of their lowest holder, as DDP's constructor does."""
        _, everywhere, names = self._plans.by_holders(
            self._begin("equalize", [n for n in self._shapes if not n.endswith(ROWS)], 1))
        views = self._views({name: self._held[name].parameter
                             for name in everywhere + names if name in self._held})
        if everywhere and self.may_use(transport_check.broadcast):
            buckets.from_first([views[name] for name in everywhere], self.device, self._site.rank)
        else:
            names += everywhere
        find = self._in(views)
        for text in sorted({self._dtypes[name] for name in names}):
            dtype = getattr(torch, text.split(".")[1])
            same = tuple(name for name in names if self._dtypes[name] == text)
            by_nccl = self.may_use(transport_check.all_to_all)
            reduce.to_holders(self._plans.route("equalize", same, dtype.itemsize, by_nccl),
                              self._wire(by_nccl), dtype, find, find, lambda _: 1)

    @timing.part("sums")
    @torch.no_grad()
    def average(self, values: Mapping[str, Tensor], scale: float, used: Collection[str],
                known: Mapping[str, Tensor] | None = None) -> dict[str, Tensor]:
        """Returns the site's value * scale of each used tensor that this rank holds.

        It works mostly in place, but only the returned tensors count. known: what Means.of_large
        has made of some values.
        """
        names = self._begin("average", used, scale)
        if self._site.size == 1 and scale == 1 and all(name in values for name in used):
            return {name: value if value.is_sparse else self._held[name].placed(value)
                    for name in names if (value := values.get(name)) is not None}
        found, flags = self._given(names, values)
        found.update({name: self._held[name].new().zero_() for name in names
                      if name in self._held and name not in found})
        if known:       # of plain tensors with memory of their own
            ready = [name for name in names if name in known]
            buckets.copy_all((found[name], known[name]) for name in ready)
            buckets.scale_all([found[name] for name in ready], scale)
            names = tuple(name for name in names if name not in known)
        rest = {name: each for name, each in found.items() if not known or name not in known}
        views = {**self._apart(rest), **flags}
        found.update(rest)
        if self.on_gpus or self._has_nccl:
            names = self._average_in_buckets(names, views, scale)
        for dtype, same in self._by_width(names):
            by_nccl = self.may_use(transport_check.all_to_all)
            reduce.among_holders(self._plans.route("average", same, dtype.itemsize, by_nccl),
                                 self._wire(by_nccl), dtype, self._in(views), _scales(scale))
        for key, rows in flags.items():
            name = key[:-len(ROWS)]
            like = values[name] if name in values else found[name]
            found[name] = param_views.as_given(found[name].to(like.dtype), rows)
        return found

    def _average_in_buckets(self, names: Names, views: Mapping[str, Tensor], scale: float) -> Names:
        """Averages the tensors that need no route, and returns the names of the others."""
        alone, everywhere, others = self._plans.by_holders(names)
        buckets.scale_all([views[name] for name in alone if name in self._held], scale)
        if not everywhere or not self.may_use(transport_check.all_reduce):
            return everywhere + others
        for dtype, same in self._by_width(everywhere):
            means = buckets.Means(self.device, dtype)
            means.of_small([views[name] for name in same if name not in self._held], 1)     # flags
            large = {name: views[name] for name in same
                     if name in self._held and buckets.is_large(views[name])}
            means.of_small([views[name] for name in same
                            if name in self._held and name not in large], scale)
            for name, view in large.items():
                means.of_large(means.messages(view, narrow=self._dtypes[name] != str(dtype)))
            means.wait()
            buckets.scale_all(list(large.values()), scale)
        return others

    # ---- to the link and back ----
    def own_chunks(self, used: Collection[str]) -> list[int]:
        """Returns this rank's chunks of these tensors, with the flags of their rows.

        It is not collective.
        """
        wanted = {*used, *(name + ROWS for name in used)}
        return [index for index in self.own if self._chunks[index].tensor in wanted]

    def moving_chunks(self, used: Collection[str]) -> list[int]:
        """Returns the chunks that collect() will return. It is not collective."""
        return self.own_chunks(self._moving(tuple(used), True))

    def turns(self, used: Collection[str], align: int) -> list[tuple[int, ...]]:
        """Returns this rank's chunks in each turn of deliver_batches(), after collect_batches().

        Empty if one call must make all turns: a sparse gradient needs the flags of all its rows.
        """
        names = self._moving(tuple(used), True)
        if any(name.endswith(ROWS) for name in names):
            return []
        by_table = self._site.size == 1 or self.may_use(transport_check.all_gather)
        return [batch.chunks if batch else ()
                for batch, _ in self._plans.turns(names, align, False, by_table)]

    def batches(self, used: Collection[str], align: int = 1) -> list[Batch]:
        """Returns the batches of collect_batches() and deliver_batches(). It is not collective."""
        return batching.batches_of(self.moving_chunks(used), self._chunks, align)

    def _slots(self, batch: Batch | None, flat: Tensor) -> dict[int, Tensor]:
        return {index: flat[at:at + self._chunks[index].elements]
                for index, at in (zip(batch.chunks, batch.offsets) if batch else ())}

    def _plan(self, collective: transport_check.Trial, names: Names, align: int,
              first_only: bool) -> tuple[Table | None, list[Turn]]:
        if not names or (self._site.size > 1 and not self.may_use(collective)):
            return None, self._plans.turns(names, align, first_only, False)
        turns = self._plans.turns(names, align, first_only, True)
        width = max((window.width for _, windows in turns for window in windows), default=0)
        return Table(self._site.size, width, self.device), turns

    def _source(self, names: Names, values: Mapping[str, Tensor]) -> reduce.Find:
        self._refuse_float64(names)
        dense, flags = self._given(names, values)
        return self._in({**self._views(dense), **flags})

    @timing.part("sums")
    @torch.no_grad()
    def collect(self, values: Mapping[str, Tensor], scale: float, outbox: Callable[[int], Tensor],
                used: Collection[str], first_only: bool = False) -> list[int]:
        """Writes the site's value * scale into the own chunks of the used tensors, and returns
        these. first_only: the lowest holder's value instead of the mean."""
        if self.on_gpus:
            return self.collect_batches(values, scale, lambda *batch: buckets.copy_all(
                (outbox(i), slot) for i, slot in self._slots(*batch).items()), used, first_only)
        names = self._begin(f"collect {first_only}", used, scale)
        route = self._plans.route("first" if first_only else "chunks", names, 4)
        reduce.to_owners(route, self._wire(), self._source(names, values), self._in_chunks(outbox),
                         _scales(scale))
        return self.own_chunks(names)

    @timing.part("sums")
    @torch.no_grad()
    def collect_batches(self, values: Mapping[str, Tensor], scale: float, take: OnBatch,
                        used: Collection[str], first_only: bool = False,
                        align: int = 1) -> list[int]:
        """Collects as collect() does, but hands each batch to take().

        take() gets a new fp32 tensor on `device`, with zeros between its chunks. It may wait for
        the link, and must make no collective.
        """
        names = self._begin(f"collect {first_only} {align}", used, scale)
        source, scales = self._source(names, values), _scales(scale)
        table, turns = self._plan(transport_check.reduce_scatter, names, align, first_only)
        for batch, plan in turns:
            flat = torch.zeros(batch.elements if batch else 0, dtype=torch.float32,
                               device=self.device)
            if table:
                for window in plan:
                    table.to_owners(window, source, flat, scales)
            else:
                reduce.to_owners(plan, self._wire(), source,
                                 self._in_chunks(self._slots(batch, flat).__getitem__), scales)
            if batch:
                take(batch, flat)
            self._site.barrier()        # NCCL's watchdog must not see a wait for the link
        return self.own_chunks(names)

    def _into(self, names: Names, into: Mapping[str, Tensor],
              write: Callable[[reduce.Find], None]) -> dict[str, Tensor]:
        self._refuse_float64(names)
        found = {name: into[name] if name in into and held.takes(into[name]) else held.new()
                 for name in names if (held := self._held.get(name)) is not None}
        flags = {name + ROWS: param_views.touched_rows(None, self._shapes[name][0])
                 for name in found if name + ROWS in self._boxes}
        write(self._in({**self._apart(found), **flags}))
        for key, rows in flags.items():
            name = key[:-len(ROWS)]
            if found[name] is not into.get(name):
                found[name] = param_views.as_given(found[name], rows)
        return found

    @timing.part("sums")
    @torch.no_grad()
    def deliver(self, inbox: Callable[[int], Tensor], used: Collection[str], scale: float,
                into: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns the chunks * scale of each used tensor that this rank holds.

        It works in place where `into` has a dense tensor that is placed like the parameter. Only
        the returned tensors count.
        """
        if self.on_gpus:
            return self.deliver_batches(lambda *batch: buckets.copy_all(
                (slot, inbox(i)) for i, slot in self._slots(*batch).items()), used, scale, into)
        names = self._begin("deliver", used, scale)
        return self._into(names, into, lambda target: reduce.to_holders(
            self._plans.route("chunks", names, 4), self._wire(), torch.float32,
            self._in_chunks(inbox), target, _scales(scale)))

    @timing.part("sums")
    @torch.no_grad()
    def deliver_batches(self, fill: OnBatch, used: Collection[str], scale: float,
                        into: Mapping[str, Tensor], align: int = 1,
                        order: Iterable[int] | None = None) -> dict[str, Tensor]:
        """Delivers as deliver() does, but gets each batch from fill().

        fill() writes it into a new fp32 tensor on `device`. It may wait for the link, and must make
        no collective. order: only these turns, on all ranks.
        """
        names, scales = self._begin(f"deliver {align}", used, scale), _scales(scale)

        def write(target: reduce.Find) -> None:
            table, turns = self._plan(transport_check.all_gather, names, align, False)
            for batch, plan in turns if order is None else map(turns.__getitem__, order):
                flat = torch.empty(batch.elements if batch else 0, dtype=torch.float32,
                                   device=self.device)
                if batch:
                    fill(batch, flat)
                self._site.barrier()
                if table:
                    for window in plan:
                        table.to_holders(window, flat, target, scales)
                else:
                    source = self._in_chunks(self._slots(batch, flat).__getitem__)
                    reduce.to_holders(plan, self._wire(), torch.float32, source, target, scales)

        return self._into(names, into, write)


def _gpu_of(tensors: Iterable[Tensor]) -> torch.device:
    return next((each.device for each in tensors if devices.is_gpu(each.device)), CPU)


def _scales(scale: float) -> reduce.Scale:
    return lambda piece: 1 if piece.tensor.endswith(ROWS) else scale
