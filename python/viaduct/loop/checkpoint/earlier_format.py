"""Reads a checkpoint of the earlier interface, which releases up to 0.5.0 have stored.

Each tensor of the model lies under its name in the state_dict, as fp32 values. An integer tensor
lies there as its bytes, one in each element, with a further dimension. The optimizer's slots belong
to the script's optimizer, or with local steps to the outer optimizer. The names below hold the
rest.
"""
from __future__ import annotations

import functools
import math
from pathlib import Path
from typing import Any

import torch

from ...common.local_steps.outer import Outer
from ...common.native import hdf5
from ...common.tensors.inventory import Inventory
from ...common.tensors.local_shards import box_of, canonical_name, local, whole
from ..state import joined_model
from ..state.tensor_file import copy_box

SCHEDULE = "viaduct.schedule"       # bytes for earlier_schedules.py
AVERAGE = "viaduct.ema."            # prefix of the tensors of the module that was given as ema=
FROZEN = "viaduct.frozen"           # if it exists, the frozen parameters are left out
# One element for each trained parameter. With local steps, it counts the steps of Adam.
USED = "viaduct.used"
# With local steps, these prefixes hold Adam's moments. The second is log(moment / SMALLEST).
FIRST_MOMENT, SECOND_MOMENT = "viaduct.first_moment.", "viaduct.log_second_moment."
SMALLEST = 1e-16
SLOT_KEYS = {"momentum": "momentum_buffer"}     # where PyTorch has another name
SAME_MODEL = "A run with --from needs the model of that checkpoint."


class Checkpoint:
    """An open checkpoint. fraction: the part of the epoch that was trained."""

    def __init__(self, folder: Path) -> None:
        self._reader = reader = hdf5.FloatReader(folder)
        self._stored: dict[str, Any] = {each["name"]: each for each in reader.tensors}
        meta, self.close, self.verify = reader.meta, reader.close, reader.verify
        self.is_earlier = "script" not in meta
        self.has_state = "merged_from" not in meta      # an average has only the model
        self._is_local = "local_steps" in meta
        self.step: int = meta["local_steps"]["trained"] if self._is_local else meta["step"]
        self.epoch: int = meta["pass"]
        self.fraction: float = meta["position"] / max(meta["samples_per_pass"], 1)
        past = meta.get("past", {})
        self._updates: int = meta["step"] - past.get("skipped", 0)
        self.last_skipped = bool(past.get("last_skipped"))
        self._slots: list[str] = meta["slots"]
        self._kind: str = meta["optimizer"]
        self._trained = [each["name"] for each in reader.tensors if each["kind"] == "parameter"
                         and each.get("rules") != "frozen" and "alias" not in each]

    # ---- tensors ----
    def _floats(self, name: str, column: int, first: int, count: int) -> torch.Tensor:
        values = torch.empty(count, dtype=torch.float32, device="cpu")
        self._reader.read(name, column, first, count, values.data_ptr())
        return values

    def _whole(self, name: str) -> torch.Tensor:
        return self._floats(name, 0, 0, math.prod(self._stored[name]["dims"]))

    def _integers(self, name: str, dtype: torch.dtype, first: int, count: int) -> torch.Tensor:
        each = dtype.itemsize
        return self._floats(name, 0, first * each, count * each).round().byte().view(dtype)

    def _fill(self, tensor: torch.Tensor, name: str, column: int = 0) -> torch.Tensor:
        """Copies this rank's part of a stored tensor into `tensor`, and returns that."""
        name = self._stored[name].get("alias", name)
        dims, shape = tuple(self._stored[name]["dims"]), tuple(tensor.shape)
        if tensor.is_floating_point():
            wanted, elements = shape, functools.partial(self._floats, name, column)
        else:
            wanted = (*shape, tensor.element_size())
            elements = functools.partial(self._integers, name, tensor.dtype)
        if (dims or (1,)) != (wanted or (1,)):
            raise ValueError(f"'{name}' has the shape {dims} in the checkpoint, and {wanted} in "
                             f"the script. {SAME_MODEL}")
        if local(tensor).numel():
            with torch.no_grad():
                copy_box(elements, whole(shape), local(tensor), box_of(tensor))
        return tensor

    # ---- modules ----
    def _names(self, prefix: str) -> dict[str, str]:
        """Maps the names in a module to the stored ones."""
        return {canonical_name(name.removeprefix(prefix)): name for name in self._stored
                if name.startswith(prefix) and (prefix or not name.startswith("viaduct."))}

    def fill_model(self, model: torch.nn.Module) -> list[str]:
        """Loads the parameters and buffers that this rank has, and returns their names."""
        stored, tensors = self._names(""), _tensors_of(model)
        for name, tensor in tensors.items():
            if name in stored:
                self._fill(tensor, stored[name])
            elif tensor.numel() and not (FROZEN in self._stored
                                         and isinstance(tensor, torch.nn.Parameter)):
                raise ValueError(f"the checkpoint has no '{name}'. {SAME_MODEL}")
        return list(tensors)

    def parameter_names(self) -> list[str]:
        return [name for name, stored in self._names("").items()
                if self._stored[stored]["kind"] == "parameter"]

    def fill_average(self, inventory: Inventory) -> None:
        """Loads the state's module "ema". Another one with those tensors may be a teacher."""
        stored = self._names(AVERAGE)
        if not stored:
            return
        module = inventory.modules.get("state/ema/")
        if module is None or not stored.keys() <= (tensors := _tensors_of(module)).keys():
            raise ValueError("--from: the checkpoint has averaged weights. Give their module the "
                             'name "ema", as in state={"optimizer": optimizer, "ema": ema}.')
        for name, stored_name in stored.items():
            self._fill(tensors[name], stored_name)

    # ---- optimizers ----
    def _parameters(self, inventory: Inventory) -> dict[str, torch.Tensor]:
        """Returns the trained parameters that this rank has, by their stored names."""
        live = _tensors_of(inventory.modules[""])
        return {name: live[canonical_name(name)] for name in self._trained
                if canonical_name(name) in live}

    def optimizer_in(self, inventory: Inventory) -> torch.optim.Optimizer:
        """Finds the optimizer of the script's state that trains what the saved run trained."""
        trained = set(map(id, self._parameters(inventory).values()))
        for optimizer in (each for found in inventory.optimizers.values() for each in found):
            if trained <= {id(p) for group in optimizer.param_groups for p in group["params"]}:
                kind = torch.optim.SGD if self._kind == "sgd" else (torch.optim.Adam,
                                                                    torch.optim.AdamW)
                if self._is_local or isinstance(optimizer, kind):
                    return optimizer
                raise ValueError(f"--from: the checkpoint has the state of {self._kind}, and the "
                                 f"script has {type(optimizer).__name__}. Use the same optimizer.")
        raise ValueError("--from: no optimizer in state= has all parameters that the checkpoint's "
                         'run trained. Name it, as in state={"optimizer": optimizer}.')

    def fill_optimizer(self, optimizer: torch.optim.Optimizer, inventory: Inventory) -> None:
        groups = {id(p): group for group in optimizer.param_groups for p in group["params"]}
        counts = dict(zip(self._trained, self._whole(USED).tolist()))
        for name, p in self._parameters(inventory).items():
            group = groups[id(p)]
            if self._is_local:
                steps = counts[name]
                state = self._local_moments(name, p, group) if steps else {}
            else:
                steps = self._updates
                state = {SLOT_KEYS.get(slot, slot): self._fill(torch.zeros_like(p), name, 1 + k)
                         for k, slot in enumerate(self._slots) if steps}
            if "exp_avg" in state:
                is_beside = group.get("fused") or group.get("capturable")
                state["step"] = torch.tensor(float(steps), dtype=torch.float32,
                                             device=p.device if is_beside else "cpu")
            if state:
                optimizer.state[p] = state

    def _local_moments(self, name: str, p: torch.Tensor,
                       group: dict[str, Any]) -> dict[str, torch.Tensor]:
        """Returns Adam's moments. Other optimizers began each round without state."""
        if FIRST_MOMENT + name not in self._stored or "betas" not in group:
            return {}
        first, second = (self._fill(torch.zeros_like(p, dtype=torch.float32), prefix + name)
                         for prefix in (FIRST_MOMENT, SECOND_MOMENT))
        # These are means over lanes. Below this bound (Cauchy-Schwarz), a step would be huge.
        beta1, beta2 = map(float, group["betas"])
        least = max(0.0, (1 - beta2) * (1 - beta1**2 / beta2) / (1 - beta1)**2) if beta2 else 0.0
        second = torch.maximum(second.exp() * SMALLEST, first.square() * least)
        return {"exp_avg": first.to(p.dtype), "exp_avg_sq": second.to(p.dtype)}

    def fill_outer(self, outer: Outer, inventory: Inventory) -> None:
        """Loads the outer momentum, if the saved run made local steps too."""
        if self._is_local and self._slots:
            for name, p in self._parameters(inventory).items():
                outer.track([inventory.names[id(p)]])
                self._fill(outer.momentum[inventory.names[id(p)]], name, 1)

    def schedule(self) -> bytes:
        return bytes(self._whole(SCHEDULE).round().byte().tolist())


def _tensors_of(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Returns the parameters and persistent buffers, under each of their names."""
    inventory = Inventory(module, {})
    live = {"parameters": inventory.parameters, "buffers": inventory.buffer_tensors()}
    return {name: live[key.partition("/")[0]][key.partition("/")[2]]
            for name, _, _, _, key in joined_model.listing(module, inventory)}
