"""For 2 + 1 ranks: calls keep their bits while DeepSpeed's zero.Init casts new tensors."""
from __future__ import annotations

import ast
import sys
import types
from pathlib import Path

import torch
import torch.distributed as dist

import simgpu
from viaduct.torchrun.group.running import tensors
from viaduct.torchrun.group.sums import sections, slices

SOURCE = Path(sys.prefix, "old_deepspeed/deepspeed/runtime/zero/partition_parameters.py")
WRAPPER = "zero_wrapper_for_fp_tensor_constructor"
sections.SECTION_BYTES = slices.SMALL_BYTES_MAX = 1 << 12


def enter_zero_init():
    """With DeepSpeed's own wrapper. The whole package knows no simulated device."""
    names = {"Tensor": torch.Tensor}
    found = [node for node in ast.parse(SOURCE.read_text()).body
             if getattr(node, "name", "") == WRAPPER]
    exec(compile(ast.Module(found, []), SOURCE, "exec"), names)
    real = types.SimpleNamespace(**vars(torch))     # the simulator stands for CUDA, in C++
    for name in "memory", "operators", "copies", "nccl":
        sys.modules[f"simgpu.{name}"].torch = real
    for name in "tensor", "empty", "zeros", "ones", "full", "arange", "eye", "randn":
        setattr(torch, name, names[WRAPPER](getattr(torch, name), torch.bfloat16, device))
    assert torch.empty(1, dtype=torch.float32).dtype == torch.bfloat16


def results(group, place, elements):
    def own(count=elements):
        return torch.rand(count, generator=generator).to(place)
    generator = torch.Generator().manual_seed(dist.get_rank())
    sent, total, gathered, part, dealt = own(), own(), own(3 * elements), own(), own(3 * elements)
    dist.broadcast(sent, 0, group)
    dist.all_reduce(total, group=group)
    dist.all_gather_into_tensor(gathered, own(), group)
    dist.reduce_scatter_tensor(part, own(3 * elements), group=group)
    dist.all_to_all_single(dealt, own(3 * elements), group=group)
    if dist.get_rank() != 1:
        (dist.recv if dist.get_rank() else dist.send)(sent.add_(total), 2 - dist.get_rank(), group)
    return [each.cpu() for each in (sent, total, gathered, part, dealt)]


def all_results():
    return [each for group, place in ((None, device), (host, "cpu")) for elements in (0, 5, 1100)
            for each in results(group, place, elements)]


device = simgpu.start()
host = dist.new_group(backend="gloo")
wanted = all_results()
enter_zero_init()
with simgpu.counted() as counts:
    found = [all_results()]
assert counts["to_host_pinned_bytes"]
with simgpu.switched(pinning=False):
    found.append(all_results())
tensors.PINNED_BYTES_MAX = 0
found.append(all_results())
torch.testing.assert_close(found, [wanted] * 3, rtol=0, atol=0)
