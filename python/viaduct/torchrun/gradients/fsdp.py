"""Announces FSDP2's all_reduce over the replicas, on a mesh whose shards stay inside a site."""
from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist

from ... import patches
from ...common.tensors.local_shards import canonical_name
from ..group.observers import Treatment
from . import marks
from .ddp import Function
from .mesh import advice
from .models import Model, Models
from .replicas import Replicas

FSDP = "torch.distributed.fsdp._fully_shard"


def _groups(root: Any) -> list[Any]:
    """Returns all groups of parameters under an FSDP2 root.

    Older versions have at most one for each module.
    """
    return [group for state in root._state_ctx.all_states
            for group in getattr(state, "_fsdp_param_groups", None) or [state._fsdp_param_group]
            if group]


def _parameters(groups: Sequence[Any]) -> dict[str, torch.Tensor]:
    return {canonical_name(each._param_fqn): each.sharded_param
            for group in groups for each in group.fsdp_params}


class FsdpSums:
    """Reports FSDP2's forward passes, and announces its sums of gradients.

    FSDP2's own objects hold the Models, so that they are freed together.
    """

    def __init__(self, models: Models) -> None:
        self._models = models
        patches.wrap(f"{FSDP}._fsdp_state:FSDPState._root_pre_forward", self._before_forward)
        patches.wrap(f"{FSDP}._fsdp_param_group:FSDPParamGroup.post_backward", self._reduce)

    def _before_forward(self, original: Function, state: Any, module: torch.nn.Module,
                        *arguments: Any) -> Any:
        state._lazy_init()
        if state._is_root:
            if not hasattr(state, "viaduct_models"):
                state.viaduct_models = self._find(state, module)
            for model in state.viaduct_models:
                self._models.before_forward(model)
        return original(state, module, *arguments)

    def _find(self, root: Any, module: torch.nn.Module) -> list[Model]:
        place, models = self._models.place, []
        by_replicas: dict[dist.ProcessGroup, list[Any]] = {}
        for group in _groups(root):
            shards = getattr(group.mesh_info, "shard_process_group", None)
            if (shards and Replicas(place, shards, group.device).spans_sites
                    and any(each.requires_grad for each in _parameters([group]).values())):
                self._models.refuse("FSDP shards the model across sites", advice(place))
            if copies := getattr(group.mesh_info, "replicate_process_group", None):
                by_replicas.setdefault(copies, []).append(group)
        for copies, groups in by_replicas.items():
            replicas = Replicas(place, copies, groups[0].device)
            if replicas.spans_sites:
                models.append(Model(module, replicas, functools.partial(_parameters, groups)))
                for group in groups:
                    group.viaduct_model = models[-1]
        return models

    def _reduce(self, original: Function, group: Any, *arguments: Any) -> Any:
        if not hasattr(group, "viaduct_model"):
            return original(group, *arguments)
        model = group.viaduct_model
        found: list[bool] = []

        def choose(ranks: Sequence[int], tensor: torch.Tensor) -> Treatment | None:
            """Treats only the first sum over the replicas: the program's hooks come after it."""
            if found or sorted(ranks) != sorted(model.replicas.ranks):
                return None
            found.append(True)
            return self._models.treatment(model, [each.padded_sharded_param_size.numel()
                                                  for each in group.fsdp_params
                                                  if each.sharded_param.requires_grad])

        with marks.announced(choose):
            return original(group, *arguments)
