"""Lets FSDP2's backward pass go on while its sums cross the link. Not run on a GPU.

FSDP2 waits for each layer's sum, which under NCCL only orders streams. It then divides, casts and
accumulates the result. Here those operators are noted, and run at the end of the backward pass.
"""
from __future__ import annotations

import functools
import threading
from collections import deque
from contextlib import ExitStack
from typing import Any, Callable

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from .... import patches
from ....common.tensors import devices
from .work import Work

GROUP = "torch.distributed.fsdp._fully_shard._fsdp_param_group:FSDPParamGroup"
_IN_PLACE, _COPIES = ("aten::div_", "aten::add_"), ("aten::_to_copy", "aten::clone")
_READS_NOTHING = ("aten::record_stream", "fsdp::record_grad_output_stream")
SPARE_BYTES_MAX = 512 << 20     # of casts that FSDP2 would have freed after accumulating them
_thread = threading.local()
_with_spares: deque[Deferred] = deque()


def _memory(tensor: torch.Tensor) -> int:
    return getattr(tensor, "_local_tensor", tensor).untyped_storage().data_ptr()


class Deferred(TorchDispatchMode):
    """Notes the operators that depend on an open sum. Any that it does not know waits for it."""

    def __init__(self, work: Work, tensor: torch.Tensor) -> None:
        super().__init__()
        self._steps: list[Callable[[], object]] = [work.wait]
        self._awaited = {_memory(tensor)}
        self._sum_memory, self.spare_bytes = _memory(tensor), 0
        self._device, self._module = tensor.device, devices.module_of(tensor.device)
        self._stream = self._module.current_stream(tensor.device)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, keywords = func._schema.name, kwargs or {}
        run = functools.partial(func, *args, **keywords)
        if not self._steps or func.is_view or name in _READS_NOTHING or not any(
                isinstance(each, torch.Tensor) and _memory(each) in self._awaited
                for each in tree_leaves((args, keywords))):
            return run()
        if name in _IN_PLACE and not types:
            result = args[0]
            if isinstance(args[1], torch.Tensor) and _memory(args[1]) != self._sum_memory:
                self.spare_bytes += args[1].nbytes
        elif name in _COPIES and not types and set(keywords) <= {"dtype", "memory_format"}:
            result = torch.empty_like(args[0], **keywords)
            run = functools.partial(result.data.copy_, args[0])
        else:
            self.end()
            return run()
        self._steps.append(run)
        self._awaited.add(_memory(result))
        return result

    def end(self) -> None:
        """Waits for the sum, and runs the noted operators. The current stream follows them."""
        steps, self._steps, self.spare_bytes = self._steps, [], 0
        if steps:
            with self._module.stream(self._stream), torch.no_grad():
                for step in steps:
                    step()
            self._module.current_stream(self._device).wait_stream(self._stream)


def _bound_spares(newest: Deferred) -> None:
    """Waits for the oldest sums, until the open ones hold little more than FSDP2 itself does."""
    if newest.spare_bytes:
        _with_spares.append(newest)
    while _with_spares and (not _with_spares[0].spare_bytes or
                            sum(each.spare_bytes for each in _with_spares) > SPARE_BYTES_MAX):
        _with_spares.popleft().end()


def offer(group: object, work: Work) -> Work:
    """Returns the work of an all_reduce, or one that has ended if its wait is deferred."""
    layer, stack = getattr(_thread, "reducing", None) or (None, None)
    if (layer is None or stack is None or work.kernels
            or group is not layer.mesh_info.replicate_process_group):
        return work
    _thread.reducing, (tensor,) = None, work.result()
    layer.viaduct_deferred = Deferred(work, tensor)
    stack.callback(_bound_spares, layer.viaduct_deferred)
    stack.enter_context(layer.viaduct_deferred)
    torch.autograd.Variable._execution_engine.queue_callback(layer.viaduct_deferred.end)
    (ended := Work([tensor])).finish()
    return ended


def _can_defer(layer: Any) -> bool:
    """Returns whether only FSDP2's own code sees the sum before the backward pass ends."""
    return (not torch.compiler.is_compiling() and torch._C._current_graph_task_id() >= 0
            and hasattr(layer.mesh_info, "replicate_process_group")
            and getattr(layer, "_all_reduce_hook", None) is None
            and type(getattr(layer, "_all_reduce_comm", None)).__name__ in ("NoneType",
                                                                            "DefaultAllReduce")
            and not any(each.offload_to_cpu or each.sharded_param._post_accumulate_grad_hooks
                        for each in layer.fsdp_params))


def _after_sum(original: Callable[..., Any], layer: Any, *arguments: Any) -> Any:
    if hasattr(layer, "viaduct_deferred"):
        layer.viaduct_deferred.end()
    return original(layer, *arguments)


def _reduce(original: Callable[..., Any], layer: Any, *arguments: Any) -> Any:
    if not _can_defer(layer):
        return _after_sum(original, layer, *arguments)
    with ExitStack() as stack:
        _thread.reducing = layer, stack
        stack.callback(setattr, _thread, "reducing", None)
        return _after_sum(original, layer, *arguments)


def install() -> None:
    patches.wrap(f"{GROUP}.post_backward", _reduce, optional=True)
    patches.wrap(f"{GROUP}.finalize_backward", _after_sum, optional=True)
