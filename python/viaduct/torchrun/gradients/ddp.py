"""Announces the collectives of DistributedDataParallel.

Each DDP that spans sites gets a communication hook, which calls the program's or PyTorch's default.
The all_reduce inside it that is as long as the bucket carries the gradients.
"""
from __future__ import annotations

import functools
import weakref
from collections.abc import Sequence
from typing import Any, Callable

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

from ... import patches
from ...common.tensors.local_shards import canonical_name
from ..group.observers import Observer, Treatment
from . import marks
from .equal_buffers import EqualBuffers
from .models import Model, Models
from .replicas import Replicas

DDP = "torch.nn.parallel.distributed:DistributedDataParallel"
Function = Callable[..., Any]


def wrap_uncompiled(name: str, wrapper: Function) -> None:
    """Wraps a function as patches.wrap does, and keeps torch.compile from tracing it."""
    def make(original: Function) -> Any:
        @functools.wraps(original)
        def call(*arguments: Any, **keywords: Any) -> Any:
            return wrapper(original, *arguments, **keywords)
        return torch.compiler.disable(call)
    patches.replace(name, make)


def _shared_buffers(ddp: Any) -> list[torch.Tensor]:
    if not ddp.broadcast_buffers:
        return []
    ddp._assign_modules_buffers()
    return list(ddp.modules_buffers)


class _Hook:
    """Announces the buckets of one reducer, as its communication hook.

    It has no reference to its DDP, which the reducer would keep alive.
    """

    def __init__(self, models: Models, model: Model, group: Any) -> None:
        self._models, self.model, self._group = models, model, group
        self.of_program: tuple[Function, Any] | None = None
        self.used_map: torch.Tensor | None = None
        self.buffers = EqualBuffers(model.replicas)

    def __call__(self, _: object, bucket: dist.GradBucket) -> Any:
        hook, state = self.of_program or (default_hooks.allreduce_hook, self._group)
        gradients = bucket.buffer()
        found: list[bool] = []
        if gradients.is_sparse:     # they cross as they are
            return hook(state, bucket)
        if self._models.local and not self.of_program and gradients.is_floating_point():
            mean = self._group.average_bucket(gradients, bucket.is_last())
            if mean is not None:
                self._models.treatment(self.model, ())      # counts the sum for the round
                return mean

        def choose(ranks: Sequence[int], tensor: torch.Tensor) -> Treatment | None:
            if (found or tensor.numel() != gradients.numel() or not tensor.is_floating_point()
                    or sorted(ranks) != sorted(self.model.replicas.ranks)):
                return None
            found.append(True)
            return self._models.treatment(self.model, [p.numel() for p in bucket.parameters()])

        with marks.announced(choose):
            future = hook(state, bucket)
        # These begin with plain sums, and would be refused only after hours.
        if not found or type(state).__name__ in ("PowerSGDState", "PostLocalSGDState"):
            self._models.refuse(f"DDP's communication hook {getattr(hook, '__name__', hook)} does "
                                "not add up each bucket in one all_reduce", "Register no hook")
        return future


class DdpSums(Observer):
    def __init__(self, models: Models) -> None:
        self._models = models
        self._hooks: weakref.WeakKeyDictionary[Any, _Hook] = weakref.WeakKeyDictionary()
        self._known: weakref.WeakSet[Model] = weakref.WeakSet()
        self._register = dist._register_comm_hook
        patches.wrap(f"{DDP}._ddp_init_helper", self._make_reducer)
        patches.wrap("torch.distributed:_register_comm_hook", self._register_hook)
        patches.wrap(f"{DDP}._register_builtin_comm_hook", self._register_builtin_hook)
        wrap_uncompiled(f"{DDP}._pre_forward", self._before_forward)
        wrap_uncompiled(f"{DDP}._distributed_broadcast_coalesced", self._broadcast_buffers)
        if models.local:
            patches.wrap(f"{DDP}.__init__", self._make)

    def _make(self, original: Function, ddp: Any, module: torch.nn.Module, *arguments: Any,
              **keywords: Any) -> None:
        """Ends the local steps of the models that a new DDP replaces, and then constructs it.

        The constructor broadcasts the weights of rank 0, which must have all sites' steps by then.
        """
        trained = {id(each) for each in module.parameters() if each.requires_grad}
        alive = {hook.model for hook in self._hooks.values()}
        self._models.finish([model for model, rounds in self._models.open.items()
                             if (model in self._known and model not in alive)
                             or trained.intersection(map(id, rounds.parameters.values()))],
                            shows=True)
        original(ddp, module, *arguments, **keywords)

    def _make_reducer(self, original: Function, ddp: Any, parameters: Sequence[torch.Tensor],
                      *arguments: Any, **keywords: Any) -> None:
        original(ddp, parameters, *arguments, **keywords)
        replicas = Replicas(self._models.place, ddp.process_group, parameters[0].device)
        if not replicas.spans_sites:
            return
        if getattr(ddp, "_use_python_reducer", False) or ddp._delay_all_reduce_params:
            self._models.refuse("with python_reducer or delay_all_reduce_named_params, gradients "
                                "bypass DDP's buckets", "Leave out that option")
        held = set(map(id, parameters))
        named = {canonical_name(name): each for name, each in ddp.module.named_parameters()
                 if id(each) in held or not each.requires_grad}
        model = Model(ddp.module, replicas, lambda: named)
        self._known.add(model)
        self._hooks[ddp] = _Hook(self._models, model, ddp.process_group)
        self._register(ddp.reducer, None, self._hooks[ddp])

    def _register_hook(self, original: Function, reducer: object, state: object,
                       comm_hook: Function) -> None:
        for ddp, hook in self._hooks.items():
            if ddp.reducer is reducer and not hook.of_program:
                hook.of_program = comm_hook, state
                return
        original(reducer, state, comm_hook)

    def _register_builtin_hook(self, original: Function, ddp: Any, comm_hook_type: Any) -> None:
        if ddp not in self._hooks:
            original(ddp, comm_hook_type)
        else:
            ddp.register_comm_hook(ddp.process_group,
                                   getattr(default_hooks, f"{comm_hook_type.name.lower()}_hook"))

    def _before_forward(self, original: Function, ddp: Any, /, *inputs: Any,
                        **keywords: Any) -> Any:
        hook = self._hooks.get(ddp)
        if not hook:
            return original(ddp, *inputs, **keywords)
        if ddp._join_config.enable and self._models.local:
            self._models.refuse("under DDP's join(), a rank without data would miss the merges",
                                "Give all ranks equally many batches")
        if ddp._join_config.enable and not ddp._divide_by_initial_world_size:
            self._models.refuse("join() has divide_by_initial_world_size=False", "Omit that")
        if ddp.find_unused_parameters or ddp.static_graph:
            # Not in treat(): the reducer holds its lock there.
            hook.used_map = ddp.reducer._get_local_used_map()
        # Before the merge: a rank that has evaluated alone has made this broadcast of buffers.
        result = original(ddp, *inputs, **keywords)
        self._models.before_forward(hook.model, lambda: _shared_buffers(ddp))
        return result

    def _broadcast_buffers(self, original: Function, ddp: Any, tensors: Sequence[torch.Tensor],
                           *arguments: Any, **keywords: Any) -> None:
        """Broadcasts buffers inside the site during local steps. They cross only with a merge.

        All ranks get here together, also if one of them evaluates alone and merges later.
        """
        hook = self._hooks.get(ddp)
        if not hook:
            original(ddp, tensors, *arguments, **keywords)
        elif not hook.model.rounds:
            hook.buffers.broadcast(tensors,
                                   lambda some: original(ddp, some, *arguments, **keywords))
        else:
            hook.model.replicas.take_first(tensors)
            hook.model.rounds.share_buffers(tensors)

    def treat(self, ranks: Sequence[int], tensor: torch.Tensor) -> Treatment | None:
        """Keeps the sum of DDP's map of used parameters inside the site, with local steps.

        That map belongs to the gradients.
        """
        if self._models.local and tensor.dtype == torch.int32:
            for hook in self._hooks.values():
                if hook.used_map is not None and hook.used_map.data_ptr() == tensor.data_ptr():
                    return marks.INSIDE
        return None
