"""A generator per device. Its state is a seed and an offset, as with CUDA."""
import contextlib
import struct
import zlib

import torch

from . import backend

STATE = struct.Struct("<QQ")
states = [STATE.pack(0, 0)] * backend.DEVICES


@contextlib.contextmanager
def lent(device):
    """For one kernel, the host's generator stands for the device's."""
    kept, state = torch.get_rng_state(), states[device.index]
    seed, offset = STATE.unpack(state)
    states[device.index] = STATE.pack(seed, offset + 4)
    torch.default_generator.manual_seed(zlib.crc32(state))
    try:
        yield
    finally:
        torch.set_rng_state(kept)
