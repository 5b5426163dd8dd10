"""Lets torchtitan run on a machine without a GPU, which it does not support by itself.

Import it before torchtitan's trainer. Viaduct does not need it: a recipe for GPUs leaves it out.
"""
from __future__ import annotations

import dataclasses
import types
from typing import Any

import torch
from torch.distributed.fsdp import FSDPModule
from torchtitan.tools import utils


def _nothing(*_: Any) -> None:
    pass


def _use_plain_sums(module: Any, _: Any) -> None:
    """FSDP would ask for a scaled sum, which gloo lacks."""
    if isinstance(module, FSDPModule):
        module.set_force_sum_reduction_for_comms(True)


if not torch.accelerator.is_available():
    utils.device_type = "cpu"
    utils.device_module = types.SimpleNamespace(
        set_device=_nothing, synchronize=_nothing, empty_cache=_nothing,
        reset_peak_memory_stats=_nothing, current_device=lambda: 0, device_count=lambda: 1,
        get_device_name=lambda _: "CPU", memory_stats=lambda _: {},
        get_device_properties=lambda _: types.SimpleNamespace(total_memory=1 << 40))
    utils.get_local_device = lambda: torch.device("cpu")
    torch.nn.modules.module.register_module_forward_pre_hook(_use_plain_sums)

from torchtitan.distributed.flex_shard import dist_muon  # noqa: E402 (after the device)
from torchtitan.models.common.attention import InnerAttention  # noqa: E402

OPTIONS: dict[str, Any] = {"kw_only": True, "slots": True}
NEWTON_SCHULZ = dist_muon._zeropower_via_newtonschulz


class FloatProducts(torch.overrides.TorchFunctionMode):
    """Multiplies matrices in float32. Many CPUs are very slow in bfloat16, which Muon uses."""

    def __torch_function__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func.__name__ not in ("matmul", "addmm", "baddbmm"):
            return func(*args, **kwargs or {})
        return func(*(each.float() for each in args), **kwargs or {}).to(args[0].dtype)


def _newton_schulz(*args: Any, **options: Any) -> Any:
    with FloatProducts():
        return NEWTON_SCHULZ(*args, **options)


class MaskedAttention(InnerAttention):
    """Causal within each document. torchtitan's kernels have no backward pass for CPUs."""

    @dataclasses.dataclass(**OPTIONS)
    class Config(InnerAttention.Config):
        def build_attention_metadata(self, positions: torch.Tensor, **_: Any) -> torch.Tensor:
            document = (positions == 0).cumsum(0)
            return (document[:, None] == document).tril()

    def __init__(self, config: Any) -> None:
        super().__init__()

    def forward(self, q_THK: torch.Tensor, k_THK: torch.Tensor, v_THV: torch.Tensor, *,
                attention_metadata: torch.Tensor, **options: Any) -> torch.Tensor:
        q, k, v = (each.transpose(0, 1) for each in (q_THK, k_THK, v_THV))
        return torch.nn.functional.scaled_dot_product_attention(
            q, k, v, attention_metadata, **options).transpose(0, 1)


def convert(config: Any) -> None:
    """Changes a Trainer.Config to kernels that a CPU has."""
    dist_muon._zeropower_via_newtonschulz = _newton_schulz
    config.model.local_compile_regions = []
    config.training.mixed_precision_param = "float32"
    config.training.disable_cuda_graphs = True
    for layer in config.model.layers:
        layer.attention.inner_attention = MaskedAttention.Config(
            sharding_config=layer.attention.inner_attention.sharding_config)
