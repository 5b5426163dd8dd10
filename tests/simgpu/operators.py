"""Runs each operator of the device at once, with the CPU's kernel, and counts it."""
import functools
import math

import torch

from . import backend, copies, generators, memory, order
from .meter import count

aten, CPU_KEYS = torch.ops.aten, torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
META = torch.device("meta")
INDEXING = {"index", "index_put_", "_index_put_impl_"}      # their indices may be on the host
# The host needs a value, or the size of the result.
WAITING = {"_local_scalar_dense", "equal", "nonzero", "masked_select", "_unique2", "unique_dim",
           "unique_consecutive", "bincount"}
# PyTorch would split them up for a device that it does not know.
WHOLE = {"native_layer_norm", "native_group_norm", "convolution", "convolution_backward",
         "_chunk_cat", "split_with_sizes_copy"}
# One launch of multi_tensor_apply: tensors by the number of lists, and elements.
LAUNCH_TENSORS, LAUNCH_ELEMENTS = (110, 64, 48, 36, 30), 320 * 65536
CAT_TENSORS = 128
LOWERED = ("linear", "matmul", "mm", "bmm", "addmm", "baddbmm", "conv1d", "conv2d",
           "scaled_dot_product_attention")
WIDENED = ("layer_norm", "softmax.int", "log_softmax.int", "cross_entropy_loss", "mse_loss")


def tensors_in(value):
    found = []
    for each in value if isinstance(value, (list, tuple)) else (value,):
        if isinstance(each, torch.Tensor):
            found.append(each)
        elif isinstance(each, (list, tuple)):
            found += tensors_in(each)
    return found


def mapped(change, value):
    if isinstance(value, (list, tuple)):
        return (list if isinstance(value, list) else tuple)(mapped(change, each) for each in value)
    return change(value) if isinstance(value, torch.Tensor) else value


@functools.cache
class Schema:
    def __init__(self, op):
        formals, self.name = op._schema.arguments, op._schema.name.partition("::")[2]
        self.names = [each.name for each in formals]
        self.written = [each.name for each in formals if each.is_write]
        self.results = len(op._schema.returns)
        self.allocates = any(each.alias_info is None for each in op._schema.returns)
        self.is_random = torch.Tag.nondeterministic_seeded in op.tags
        self.is_multi = self.name.startswith(("_foreach_", "_fused_adam", "_fused_sgd"))
        # A number arrives as such even where the operator takes a tensor.
        self.boxed = [] if torch._C._should_allow_numbers_as_tensors(self.name) else [
            each.name for each in formals if str(each.type) == "Tensor"]


def _launches(schema, given):
    if schema.name == "cat":
        parts = given["tensors"]
        is_plain = all(each.dtype == given.get("out", parts[0]).dtype for each in parts)
        return math.ceil(len(parts) / CAT_TENSORS) if is_plain else len(parts)
    if not schema.is_multi:
        return 1
    lists = [each for name, each in given.items()
             if isinstance(each, list) and name != "state_steps" and tensors_in(each[:1])]
    first, converts = lists[0], schema.name == "_foreach_copy_"
    if any(one.dtype != (each if converts else first)[0].dtype or memory.span(one).layout
           or one.shape != two.shape or (one.stride() != two.stride() and one.numel() > 1)
           for each in lists for one, two in zip(each, first)):
        return len(first)
    return max(math.ceil(len(first) / LAUNCH_TENSORS[len(lists) - 1 + schema.allocates]),
               math.ceil(sum(map(torch.numel, first)) / LAUNCH_ELEMENTS))


def _device(schema, given, tensors, written):
    devices = {each.device for each in tensors if not each.is_cpu or (
        schema.name not in INDEXING and (each.dim() or schema.name.startswith("_fused_")))}
    devices.update([each.device for each in written])
    if len(devices) > 1:
        raise RuntimeError("Expected all tensors to be on the same device, but "
                           f"{schema.name} got {sorted(map(str, devices))}")
    return devices.pop() if devices else torch.empty(0, device=given["device"]).device


def _hollow(tensor):
    return tensor if tensor.is_cpu else torch.empty_strided(tensor.shape, tensor.stride(),
                                                            dtype=tensor.dtype, device=META)


def _compute(op, schema, given, device):
    if schema.is_random and given.get("generator") is None:
        with generators.lent(device):
            return op(**given)
    return op(**given)


def _as_product(given):
    """CUDA divides by a scalar of the host by multiplying with its reciprocal."""
    other, dtype = given["other"], given["self"].dtype
    if given.get("rounding_mode") or not dtype.is_floating_point or "out" not in given or (
            isinstance(other, torch.Tensor) and not other.is_cpu):
        return None
    exact = torch.as_tensor(other, dtype=torch.promote_types(dtype, torch.float32), device="cpu")
    return {"self": given["self"], "other": exact.reciprocal().item(), "out": given["out"]}


def _store(tensor, result):
    order.read_log()
    if not memory.is_hollow(tensor):
        memory.twin(tensor).copy_(0 if result.is_meta else result)
    return tensor


def _result(op, schema, given, tensors, written, device, made):
    """Appends the tensors that it allocates to `made`."""
    is_hollow = any(map(memory.is_hollow, tensors))
    if is_hollow:
        if schema.name in ("_local_scalar_dense", "equal"):
            return schema.name == "equal" or torch.zeros((), dtype=given["self"].dtype).item()
        for tensor in written:
            if not memory.is_hollow(tensor):
                memory.twin(tensor).zero_()
        if not schema.allocates and all(map(torch.numel, written)):
            return written[0] if schema.results == 1 else tuple(written[:schema.results]) or None
    twins = {}
    for each in tensors:
        if id(each) not in twins:
            twins[id(each)] = each, (_hollow if is_hollow else memory.twin)(each)
    lowered = {name: mapped(lambda each: twins[id(each)][1], value)
               for name, value in given.items()}
    for name in schema.boxed:
        if isinstance(number := lowered[name], (int, float)):
            lowered[name] = torch.tensor(number, dtype=type(number), device="cpu")
    if "device" in lowered:
        lowered["device"] = META if is_hollow else memory.CPU
    if is_hollow:       # the kernels of that device are in Python, and have other argument names
        result = op(*[lowered.pop(each.name) for each in op._schema.arguments
                      if each.name in lowered and not each.kwarg_only], **lowered)
    else:
        result = _compute(op, schema, lowered, device)
    for tensor, twin in (twins[id(each)] for each in written):
        if twin.shape != tensor.shape:
            made.append(_store(_resize(tensor, twin.shape), twin))
    originals = {id(twin): tensor for tensor, twin in twins.values()}

    def raised(twin):
        if id(twin) in originals:
            return originals[id(twin)]
        made.append(_store(torch.empty_like(twin, device=device), twin))
        return made[-1]
    return mapped(raised, result)


@order.inside
def run(op, /, *arguments, **keywords):
    if order.thread.error:
        code, order.thread.error = order.thread.error, 0
        raise RuntimeError(f"CUDA error {code}, left by an earlier call")
    schema = Schema(op)
    given = dict(zip(schema.names, arguments), **keywords)
    name, tensors = schema.name, tensors_in(list(given.values()))
    if name == "_foreach_copy_" and len({each.device for each in tensors}) > 1:
        for target, source in zip(given["self"], given["src"]):
            target.copy_(source, given.get("non_blocking", False))
        return None
    if name == "div" and (product := _as_product(given)):
        op, given = aten.mul.out, product
    written = tensors_in([given.get(each) for each in schema.written])
    device = _device(schema, given, tensors, written)
    stream, made = backend.current_stream(device.index), []
    order.need(stream, order.queue(name, stream, tensors, written))
    result = _result(op, schema, given, tensors, written, device, made)
    if made:
        order.queue(name, stream, [], made)
    if name != "_local_scalar_dense":
        launches = _launches(schema, given)
        count(stream, kernels=launches, kernel_bytes=sum(each.nbytes for each in tensors + made),
              **{f"op:{name}": launches})
    if name in WAITING or (name == "repeat_interleave" and not given.get("output_size")) or (
            name in INDEXING and any(each.is_cpu or each.dtype == torch.bool
                                     for each in tensors_in(given["indices"]))):
        order.wait(order.clocks[stream])
    return result


def _resize(tensor, size, memory_format=None):
    size_bytes = (tensor.storage_offset() + math.prod(size)) * tensor.element_size()
    if size_bytes > tensor.untyped_storage().nbytes():
        tensor.untyped_storage().resize_(size_bytes)
    return aten.resize_.default.redispatch(CPU_KEYS, tensor, size, memory_format=memory_format)


@order.inside
def _record_stream(tensor, stream):
    if tensor.untyped_storage().nbytes():
        memory.block_of(tensor).kept_for.add(
            stream.stream_id * backend.DEVICES + stream.device_index)


def _autocast(op, dtype, /, *arguments, **keywords):
    dtype = dtype or torch.get_autocast_dtype("sim")
    with torch._C._DisableAutocast():
        return op(*mapped(lambda each: each.to(dtype) if each.is_floating_point() else each,
                          arguments), **keywords)


def _operator(full_name):
    name, _, overload = full_name.partition(".")
    return getattr(getattr(aten, name), overload or "default")


_any, _aten = torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")


def install():
    _any.fallback(run, "PrivateUse1")
    for name, function in (("_copy_from", copies.copy), ("resize_", _resize),
                           ("record_stream", _record_stream)):
        _aten.impl(name, function, "PrivateUse1")
    for key in ("Conjugate", "Negative"):       # their fallbacks would copy, without end
        _aten.impl("_copy_from", torch.library.fallthrough_kernel, key)
    for full_name in torch._C._dispatch_get_all_op_names():
        name = full_name.removeprefix("aten::")
        if name.partition(".")[0] in WHOLE or (name.startswith("_foreach_") and "out" not in name):
            _aten.impl(name, functools.partial(run, _operator(name)), "PrivateUse1")
    _any.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    for names, dtype in ((LOWERED, None), (WIDENED, torch.float32)):
        for name in names:
            _aten.impl(name, functools.partial(_autocast, _operator(name), dtype),
                       "AutocastPrivateUse1")
