"""Optimizers by the names of their parameters, so that their state loads into any mesh."""
from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypedDict

import torch
from torch.optim import Optimizer

from ...common.tensors.inventory import Inventory, load_exactly, undo_casts
from ...errors import ViaductError
from .tree import Writer
from .tree_reader import Reader

MEMBERS = ("params", "param_names")     # the keys of a group that are no options
KERNELS = ("fused", "foreach", "capturable")    # options that a script chooses by its hardware


class SavedGroup(TypedDict):
    params: list[str]
    options: object


# It has either "whole", a state_dict of an unusual form, or the keys after it.
SavedOptimizer = TypedDict("SavedOptimizer", {
    "class": str, "whole": list[Any], "groups": list[SavedGroup], "slots": dict[str, object],
    "partial": bool, "rest": object}, total=False)
Found = list[tuple[Reader, SavedOptimizer]]     # the preferred rank's first


def _holder(optimizer: Any) -> Any:
    """The optimizer that has the state. ZeRO's own state_dict() would need a collective."""
    zero = any(kind.__name__ == "ZeroRedundancyOptimizer" for kind in type(optimizer).__mro__)
    return optimizer.optim if zero else optimizer


def class_of(optimizer: Optimizer) -> str:
    return type(_holder(optimizer)).__name__


def _is_standard(optimizer: Optimizer) -> bool:
    """Whether `state` and `param_groups` are all there is. Then they are read and set directly,
    because load_state_dict() casts the state to its parameter's type and replaces the groups."""
    kind, base = type(optimizer), torch.optim.Optimizer
    hooks = (hook for name, hook in vars(optimizer).items() if "state_dict" in name)
    return (kind.state_dict is base.state_dict and kind.load_state_dict is base.load_state_dict
            and not any(hooks))


def _parameters(optimizer: Optimizer) -> list[torch.Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def _indices(packed: object, optimizer: Optimizer) -> list[Any] | None:
    """The keys of the parameters in a state_dict of the usual form; else None."""
    if not isinstance(packed, dict) or not {"state", "param_groups"} <= packed.keys():
        return None
    found = [index for group in packed["param_groups"] for index in group["params"]]
    return found if len(found) == len(_parameters(optimizer)) else None


def write(optimizer: Optimizer, path: str, index: int, writer: Writer,
          inventory: Inventory) -> SavedOptimizer:
    names, holder = inventory.names, _holder(optimizer)
    for p in _parameters(optimizer):
        if id(p) not in names:
            raise ViaductError(f"the optimizer '{path}' has a tensor of shape {tuple(p.shape)} "
                               "that is not the model's. Name it, or its module, in `state`. Make "
                               "optimizers after sharding the model.")
    extra: Any = {}
    if _is_standard(holder):
        state, keys = holder.state, [id(p) for p in _parameters(holder)]
        state = {id(k) if isinstance(k, torch.Tensor) else k: v for k, v in state.items()}
    else:
        extra = holder.state_dict()
        found = _indices(extra, holder)
        if found is None:
            return {"class": type(holder).__name__,
                    "whole": writer.write(extra, f"{path}/{index}", True)}
        state, keys = dict(extra["state"]), found
        extra = {key: value for key, value in extra.items() if key not in ("state", "param_groups")}
    slots = {}
    for key, p in zip(keys, _parameters(holder)):
        name = names[id(p)]
        if key in state:
            slots[name] = _write_slot(state.pop(key), f"{path}/{name}", name, writer)
    groups: list[SavedGroup] = [
        {"params": [names[id(p)] for p in group["params"]],
         "options": writer.write({k: v for k, v in group.items() if k not in MEMBERS},
                                 f"{path}/{index}/param_groups/{i}", True)}
        for i, group in enumerate(optimizer.param_groups)]
    return {"class": type(holder).__name__, "groups": groups, "slots": slots,
            "partial": holder is not optimizer,
            "rest": writer.write([state, extra], f"{path}/{index}", True)}


def _write_slot(slot: object, path: str, name: str, writer: Writer) -> Any:
    node = writer.write(slot, path, True, name)
    if type(slot) is dict and "step" in slot and node[1][0] == "step" and type(node[1][1]) is list:
        if node[1][1][0] == "tensor" and slot["step"].is_cpu:
            node[1][1][4].pop("like", None)     # a scalar parameter's counter stays on the CPU
    return node


def restore(optimizers: Sequence[Optimizer], saved: Sequence[tuple[Reader, list[SavedOptimizer]]],
            path: str, inventory: Inventory, mine: bool, early: bool) -> None:
    """All optimizers under one name. `saved`: those of each rank, the preferred rank first."""
    taken = {inventory.names.get(id(p)) for optimizer in optimizers for p in _parameters(optimizer)}
    edits = saved[0][0].edits
    taken.update(edits.members.get(path, ()))
    for index, optimizer in enumerate(optimizers):
        if id(optimizer) in edits.fresh_objects:
            continue
        kind = class_of(optimizer)
        found = [(reader, node) for reader, nodes in saved
                 for node in nodes[index:index + 1] + nodes[:index] + nodes[index + 1:]
                 if node["class"] == kind]
        if not found:
            raise ViaductError(f"'{path}' is {kind} in the script, and was saved as "
                               f"{saved[0][1][0]['class']}. Use the same optimizer, or a new run.")
        reader, first = found[0]
        if "whole" in first:
            _restore_whole(optimizer, found, f"{path}/{index}")
            continue
        if not early:
            _add_groups(optimizer, found, path, inventory, taken)
        _restore_groups(optimizer, found, path, inventory)
        _restore_slots(_holder(optimizer), found, path, inventory, mine)


def _restore_whole(optimizer: Optimizer, found: Found, path: str) -> None:
    """A state_dict of another form, such as torchtitan's flat one. If the ranks saved different
    keys, as stages of a pipeline do, each takes the keys that it has now."""
    live = optimizer.state_dict()
    reader, node = found[0][0], found[0][1]["whole"]
    owners: dict[str, tuple[Reader, Any]] = {}
    for owner, (tag, flat, *_) in ((owner, one["whole"]) for owner, one in found):
        for key, value in zip(flat[::2], flat[1::2]) if tag == "dict" else ():
            if type(key) is str:
                owners.setdefault(key, (owner, value))
    if (node[0] == "dict" and len(owners) > len(node[1]) // 2
            and not live.keys() <= {key for key in node[1][::2] if type(key) is str}):
        state = {key: owners[key][0].read(owners[key][1], old, f"{path}/{key}", True)
                 for key, old in live.items() if key in owners}
    else:
        state = reader.read(node, live, path, True)
    load_exactly(optimizer.state_dict, optimizer.load_state_dict, state)


def _add_groups(optimizer: Optimizer, found: Found, path: str, inventory: Inventory,
                taken: set[str | None]) -> None:
    """What the script added to the optimizer in a part of the loop that it does not run again."""
    for reader, node in found:
        for i, group in enumerate(node["groups"]):
            held = [name for name in group["params"] if name in inventory.parameters]
            new = [inventory.parameters[name] for name in held if name not in taken]
            if not new:
                continue
            if len(new) < len(held) and i < len(optimizer.param_groups):
                optimizer.param_groups[i]["params"].extend(new)
            else:
                options = reader.read(group["options"], optimizer.defaults, path, True)
                named = "param_names" in optimizer.param_groups[0]
                names = [name for name in held if name not in taken]
                optimizer.add_param_group({**options,
                                           "params": list(zip(names, new)) if named else new})
            taken.update(held)


def _restore_groups(optimizer: Optimizer, found: Found, path: str,
                    inventory: Inventory) -> None:
    by_name: dict[str, Any] = {}
    for reader, node in found:
        for saved in node["groups"]:
            by_name.update({name: (reader, saved) for name in saved["params"]
                            if name not in by_name})
    for i, group in enumerate(optimizer.param_groups):
        names = [inventory.names.get(id(p), "?") for p in group["params"]]
        if names and found[0][0].edits.allowed:     # new parameters begin without state
            names = [name for name in names if name in by_name]
            if not names:
                continue
        for name in names:
            if name not in by_name:
                raise ViaductError(f"the optimizer '{path}' has '{name}' in the script, and was "
                                   "saved without it. Use the same optimizer, or a new run.")
        reader, first = found[0]
        if not names and i >= len(first["groups"]):
            continue
        reader, saved = by_name[names[0]] if names else (reader, first["groups"][i])
        options = reader.read(saved["options"], group, f"{path}/param_groups/{i}", True)
        if reader.other_hardware:
            options.update({key: group[key] for key in KERNELS if key in group})
        for key in [key for key in group if key not in options and key not in MEMBERS]:
            del group[key]
        for key, value in options.items():
            old = group.get(key)
            if (isinstance(old, torch.Tensor) and isinstance(value, torch.Tensor)
                    and old is not optimizer.defaults.get(key) and old.shape == value.shape):
                old.copy_(value)        # a captured graph reads this very tensor
            else:
                group[key] = value


def _place_step(slot: object, p: torch.Tensor, group: dict[str, Any], other_hardware: bool) -> None:
    """The rule of Optimizer.load_state_dict(). Elsewhere a counter on a GPU costs a wait."""
    if isinstance(slot, dict) and type(slot.get("step")) is torch.Tensor:
        if group.get("fused") or group.get("capturable"):
            slot["step"] = slot["step"].to(p.device)
        elif other_hardware and not slot["step"].dim():
            slot["step"] = slot["step"].cpu()


def _restore_slots(holder: Optimizer, found: Found, path: str, inventory: Inventory,
                   mine: bool) -> None:
    reader, first = found[0]
    # An optimizer may keep the state of a parameter on one rank only.
    groups = first["groups"] if mine and not first["partial"] else []
    listed = {name for group in groups for name in group["params"]}
    standard = _is_standard(holder)
    packed = {} if standard else holder.state_dict()
    slots = {}
    for p, group in ((p, each) for each in holder.param_groups for p in each["params"]):
        name = inventory.names[id(p)]
        for owner, node in found[:1] if name in listed else found:
            if name in node["slots"]:
                old = holder.state.pop(p, None) if standard else holder.state.get(p)
                slots[p] = owner.read_beside(p, node["slots"][name], old, f"{path}/{name}", True)
                _place_step(slots[p], p, group, owner.other_hardware)
                break
    rest, extra = reader.read(first["rest"], [holder.state, packed], path, True)
    if standard:
        holder.state.clear()
        holder.state.update({**slots, **rest})
        return
    keys = _indices(packed, holder) or []
    state = {key: slots[p] for key, p in zip(keys, _parameters(holder)) if p in slots}
    holder.load_state_dict({**extra, "state": {**state, **rest},
                            "param_groups": packed["param_groups"]})
    for p, slot in slots.items():
        undo_casts(slot, holder.state.get(p))
