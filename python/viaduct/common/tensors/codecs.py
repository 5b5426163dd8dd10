"""bf16, int8 and int4 in torch operations, with the bytes of training/encoding.c on any device.

Each float operation here rounds once, as IEEE 754 prescribes. None waits for the device.

Kernels in Triton or CUDA would need a compiler on the user's machine, and a GPU for their tests.
"""
from __future__ import annotations

from typing import NamedTuple

import torch

ALIGN_ELEMENTS = 128        # a multiple of each group
SCALE_BYTES = 2
MAGNITUDE_MIN = 1e-30
MAGNITUDE_BITS, INFINITY_BITS, BF16_NAN = 0x7fffffff, 0x7f800000, 0x7fc0


class _Format(NamedTuple):
    group: int
    bits: int
    scale_bytes: int


FORMATS = {"none": _Format(1, 32, 0), "bf16": _Format(1, 16, 0),
           "int8": _Format(128, 8, SCALE_BYTES), "int4": _Format(64, 4, SCALE_BYTES)}


def size_bytes(codec: str, elements: int) -> int:
    """Without the zeros that fill the last word of a message."""
    group, bits, scale_bytes = FORMATS[codec]
    return -(-elements // group) * scale_bytes + -(-elements * bits // 8)


def encode(codec: str, flat: torch.Tensor) -> torch.Tensor:
    """Overwrites `flat`, which is fp32 and a multiple of ALIGN_ELEMENTS long.

    A tensor in it begins at such a multiple, and zeros follow it. size_bytes() of its offset and of
    its length then give the place of its code in the returned bytes.
    """
    if codec == "none":
        return flat.view(torch.uint8)
    if codec == "bf16":     # devices differ in the NaN that they convert to
        halves = flat.to(torch.bfloat16).view(torch.int16)
        return halves.masked_fill_(flat.isnan(), BF16_NAN).view(torch.uint8)
    group, bits, _ = FORMATS[codec]
    groups = flat.view(-1, group)
    scales = _scales(groups, largest=(1 << bits - 1) - 1)
    # A scale of zero or infinity leaves only zeros and values that are not finite.
    groups.mul_(scales.reciprocal()).nan_to_num_(0, 0, 0)
    # The product with 0.5 is exact, so it does not matter whether a device fuses it with the sum.
    integers = groups.add_(groups.sign(), alpha=0.5).to(torch.int8).view(torch.uint8)
    if bits == 4:
        integers = (integers[:, ::2] & 15).add_(integers[:, 1::2], alpha=16)
    return torch.cat([scales.view(torch.uint8)[:, -SCALE_BYTES:], integers], dim=1).view(-1)


def decode(codec: str, code: torch.Tensor) -> torch.Tensor:
    """Of whole groups, as fp32."""
    group, bits, scale_bytes = FORMATS[codec]
    if not scale_bytes:
        return code.view(torch.bfloat16 if codec == "bf16" else torch.float32).float()
    rows = code.view(-1, size_bytes(codec, group))
    integers = rows.view(torch.int8)[:, SCALE_BYTES:]
    if bits == 4:
        integers = torch.stack([integers << 4, integers], dim=2).flatten(1) >> 4
    return integers.float().mul_(rows.view(torch.bfloat16)[:, :1]).view(-1)


def _scales(groups: torch.Tensor, largest: int) -> torch.Tensor:
    """A column of fp32 values that are rounded up to bf16."""
    bits = (groups.view(torch.int32) & MAGNITUDE_BITS).amax(dim=1, keepdim=True)
    magnitudes = bits.clamp_(max=INFINITY_BITS).view(torch.float32)
    # CUDA would turn a division by a Python number into a product with its reciprocal.
    scales = magnitudes / magnitudes.new_full((1,), largest)
    scales.view(torch.int32).add_(0xffff).bitwise_and_(-0x10000)
    return scales.masked_fill_(magnitudes < MAGNITUDE_MIN, 0)
