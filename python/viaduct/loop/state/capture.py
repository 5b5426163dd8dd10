"""All that a rank needs to go on after a restart: the model, what the script names, generators."""
from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping, MutableMapping
from typing import Any

import torch

from ...common.native import hdf5
from ...common.record.survey import SettingsText
from ...common.tensors import generators, hashes
from ...common.tensors.inventory import Inventory
from ...common.tensors.local_shards import box_of, local
from ...errors import ViaductError
from .. import seeds
from ..mesh import models
from ..mesh.site import Site
from . import joined_model, optimizer_state, stages
from .changes import Changes
from .edits import Edits
from .first_values import FirstValues, Survey
from .frozen import Frozen
from .reader import Source
from .replicas import Candidates, Replicas
from .restore import Restore, extras_of
from .tensor_file import DTYPE_NAMES, MALFORMED, STATE, WEIGHTS, Item, Snapshot, damaged
from .tree import Origins, Writer
from .tree_reader import Reader

SMALL_BYTES = 1 << 10           # a copy of these is cheaper than a comparison


class State:
    def __init__(self, site: Site, model: torch.nn.Module,
                 named: MutableMapping[str, object]) -> None:
        self._site, self._model, self._named = site, model, named
        self._origins, self._replicas, self.frozen = Origins(), Replicas(site), Frozen()
        self._covered: dict[int, Any] = {}
        self._names: set[str] | None = None     # fixed by the first step
        self._listing: tuple[Any, Any] = None, None
        self._first: FirstValues | None = None
        self._shapes: set[tuple[int, ...]] | None = None
        self._settings = SettingsText()

    def _inventory(self) -> Inventory:
        return Inventory(self._model, self._named)

    def parameters(self) -> dict[str, torch.Tensor]:
        return self._inventory().parameters

    def buffers(self) -> dict[str, torch.Tensor]:
        return self._inventory().buffer_tensors()

    def optimizers(self) -> list[torch.optim.Optimizer]:
        return [one for found in self._inventory().optimizers.values() for one in found]

    def covers(self, tensor: torch.Tensor) -> bool:
        return id(tensor) in self._covered

    def check(self) -> None:
        """Refuses what cannot be saved. Also notes which tensors and values the script began with,
        so call it at join and before the loop."""
        inventory = self._inventory()
        for key in self._named:
            if type(key) is not str:
                raise ViaductError(f"the names in `state` must be strings, not {key!r}")
        try:
            for name, parameter in inventory.parameters.items():
                models.check_parameter(name, parameter)
            hdf5.check(joined_model.entries(joined_model.listing(self._model, inventory))[0])
        except ValueError as why:
            raise ViaductError(f"cannot save the model: {why}") from None
        self._write_script(Writer(inventory, self._origins), inventory)
        self.frozen.watch(inventory.parameters)
        self._first = self._first or FirstValues(inventory, self.frozen)

    def check_entry(self, key: str, path: str) -> None:
        """Refuses one entry that cannot be saved. The message calls it `path`."""
        Writer(self._inventory(), Origins()).write(self._named[key], path)

    def note_first_values(self, run_seed: int) -> None:
        """Where a loop of the script begins, also if a restart skips that loop."""
        assert self._first
        seed = torch.initial_seed() if seeds.is_scripts(1 << 16) else run_seed
        self._first.take(self._survey(), seed)

    def _survey(self) -> Survey:
        return Survey(self._inventory(), self._named)

    def changes_since(self, source: Source) -> Changes | None:
        """For a resume, before anything is restored."""
        if not (self._first and self._first.record):
            return None
        try:
            return Changes(source, self._first.record, self._survey())
        except MALFORMED as why:
            raise damaged(source.name, repr(why)) from why

    def capture(self, own: object, gradients: Collection[str]) -> Snapshot:
        """Collective."""
        if self._names is None:
            self.check()
        inventory = self._inventory()
        self._check_names(inventory)
        writer = Writer(inventory, self._origins)
        rows: dict[str, Any] = {}
        frozen: list[tuple[Item, int]] = []
        trained: list[Item] = []
        unchanged = self.frozen.unchanged(inventory.parameters)
        for name, p in inventory.parameters.items():
            item = writer.add(f"parameters/{name}", p)
            item.role = WEIGHTS if name in inventory.model_names else STATE
            start = unchanged.get(name)
            if start is not None:
                item.sealed = False
                frozen.append((item, start))
            elif p.requires_grad:
                trained.append(item)
            grad: Any = p.grad
            if grad is not None and name in gradients:
                grad = writer.write(grad, f"gradients/{name}", True, name)
            elif grad is not None:
                grad = "sparse" if grad.is_sparse else "dense"
            rows[name] = [DTYPE_NAMES[p.dtype], item.shape, p.requires_grad, grad,
                          None if start is None else [start, item.role]]
        tree = self._write_script(writer, inventory, trained)
        tree.update(parameters=rows, gradients=sorted(gradients), model=self._listed(inventory),
                    generators=writer.write(generators.get(inventory.gpus), "generators", True),
                    own=writer.write(own, "run", True))
        tree.update(settings=self._settings.of(self._model))    # for the export
        if self._first and self._first.text:
            tree.update(first=self._first.text, at_loop=self._first.at_loop)
        if self._site.size > 1:
            hashed = _comparable(writer, inventory, trained, self._site_shapes(inventory))
            self._replicas.assign(Candidates(hashed, frozen))
        for item, _ in frozen:
            rows[item.key.partition("/")[2]][4][1] = item.role
        self._origins.open, self._covered = False, writer.tensors
        return Snapshot(tree, [item for item in writer.items.values() if item.sealed])

    def _site_shapes(self, inventory: Inventory) -> set[tuple[int, ...]]:
        """Collective. Of the parameters of all stages. A rank that has left a tensor to a replica
        reads it from any rank, so all that have one of that key must take part in the comparison.
        """
        if self._shapes is None:
            mine = sorted({tuple(p.shape) for p in inventory.parameters.values()})
            self._shapes = {tuple(each) for some in self._site.share(lambda: mine) for each in some}
        return self._shapes

    def _listed(self, inventory: Inventory) -> Any:
        """joined_model.listing, made again only if a tensor's shape or type has changed."""
        tensors = {**inventory.parameters, **inventory.buffer_tensors()}
        mark = [(name, t.shape, t.dtype) for name, t in tensors.items()]
        if mark != self._listing[0]:
            self._listing = mark, joined_model.listing(self._model, inventory)
        return self._listing[1]

    def _check_names(self, inventory: Inventory) -> None:
        names = {*inventory.parameters, *(f"state/{key}" for key in self._named)}
        if self._names is not None and names != self._names:
            name = min(names ^ self._names)
            raise ViaductError(f"'{name}' was {'added' if name in names else 'removed'} after the "
                               "first step, so a restarted script would differ. Make parameters "
                               "and name state before the loop; a value may begin as None.")
        self._names = names

    def _write_script(self, writer: Writer, inventory: Inventory,
                      trained: list[Item] | None = None) -> dict[str, Any]:
        """All but the parameters. Appends the optimizers' tensors to `trained`."""
        before = len(writer.items)
        optimizers = {key: [optimizer_state.write(one, f"state/{key}", i, writer, inventory)
                            for i, one in enumerate(found)]
                      for key, found in inventory.optimizers.items()}
        if trained is not None:
            trained += list(writer.items.values())[before:]
        modules = inventory.modules.items()
        return {"optimizers": optimizers,
                "buffers": {name: [writer.write_buffer(module._buffers[key], f"buffers/{name}"),
                                   key not in module._non_persistent_buffers_set]
                            for name, (module, key) in inventory.buffers.items()},
                "training": {prefix: module.training for prefix, module in modules},
                "extra": {prefix + get: writer.write(getattr(module, get)(), prefix + get, True)
                          for prefix, module in modules for get, _ in extras_of(module)},
                "named": {key: writer.write(value, f"state/{key}")
                          for key, value in self._named.items()}}

    def restore(self, source: Source, reseed: int, early: bool = False,
                changes: Changes | None = None) -> tuple[Any, set[str]]:
        """Collective. `early`: the script will run the top of its loop again before the second
        restore, so names and groups of parameters that it lacks are not missed or added yet."""
        if self._names is None:
            self.check()
        inventory = self._inventory()
        mine = [*inventory.parameters, *(f"state/{key}" for key in self._named)]
        names = {name for data in self._site.gather(json.dumps(mine).encode())
                 for name in json.loads(data)}
        if changes and changes.applied:
            changes.follow(self._survey())
        try:
            restore = Restore(source, inventory, self._origins, self.frozen, early,
                              changes.edits if changes else Edits())
            restore.check_names(self._named, names)
            with torch.no_grad():
                found = restore.all(self._named, reseed)
        except MALFORMED as why:
            raise damaged(source.name, repr(why)) from why
        if self._first:
            self._first.at_loop = source.trees[source.rank].get("at_loop", "")
        if self._first and changes:
            changes.apply(self._survey)
            self._first.keep(changes.earlier_values())
        elif self._first and source.mine:       # an edit of the script counts at the next resume
            self._first.text = source.trees[source.rank].get("first", self._first.text)
        self._site.gather(b"")      # no rank overwrites a seal that another still reads
        return found

    def read_own(self, source: Source) -> tuple[Any, set[str]]:
        """The `own` of capture(), and the parameters that trained then. It restores nothing."""
        try:
            reader = Reader(source, source.rank, self._inventory(), Origins(), Edits())
            return (reader.read(source.own(self.parameters()), None, "run", True),
                    {name for tree in source.trees.values()
                     for name, row in tree["parameters"].items() if row[2]})
        except MALFORMED as why:
            raise damaged(source.name, repr(why)) from why

    def read_of_ranks(self, source: Source, key: str) -> list[Any]:
        """One entry of that `own`, from each saved rank. It must have no tensors."""
        try:
            reader = Reader(source, source.rank, self._inventory(), Origins(), Edits())
            return [reader.read(stages.entry_of(tree, key), None, f"run/{key}", True)
                    for tree in source.trees.values()]
        except MALFORMED as why:
            raise damaged(source.name, repr(why)) from why

    def digest(self, frozen: bool,
               tensors: Mapping[str, torch.Tensor] | None = None) -> dict[str, tuple[str, float]]:
        """Collective. `frozen`: also of those that require no gradient. None: of the parameters."""
        tensors = self.parameters() if tensors is None else tensors
        held = {name: box_of(p) for name, p in tensors.items() if frozen or p.requires_grad}
        found = hashes.measure([(local(tensors[name]), box.first) for name, box in held.items()])
        rows = [[*place, *values] for place, values in zip(held.items(), found)]
        boxes: dict[str, dict[str, Any]] = {}
        for data in self._site.gather(json.dumps(rows).encode()):
            for name, box, value, squares in json.loads(data):
                boxes.setdefault(name, {}).setdefault(str(box), (value, squares))
        return {name: (f"{sum(value for value, _ in parts.values()) & hashes.MASK:016x}",
                       math.sqrt(sum(squares for _, squares in parts.values())))
                for name, parts in sorted(boxes.items())}


def _comparable(writer: Writer, inventory: Inventory, trained: list[Item],
                shapes: Collection[tuple[int, ...]]) -> list[Item]:
    """Parameters, optimizers, and all else that has a parameter's shape, as an average has."""
    private, changing = _renormed(inventory), {item.key for item in trained}
    found = []
    for key, item in writer.items.items():
        if key in changing and key in private:
            item.role = STATE
        elif key.startswith("parameters/") or (key in changing and item.tensor.is_cpu):
            found += [item] if item.sealed else []
        elif (item.tensor.nbytes > SMALL_BYTES and (key in changing or item.shape in shapes)
              and not key.startswith("gradients/")):
            found.append(item)
    return found


def _renormed(inventory: Inventory) -> set[str]:
    """An embedding with max_norm changes the rows that this rank's samples use."""
    return {f"parameters/{inventory.names.get(id(module.weight))}"
            for module in inventory.modules.values() if vars(module).get("max_norm") is not None
            and isinstance(module, (torch.nn.Embedding, torch.nn.EmbeddingBag))}
