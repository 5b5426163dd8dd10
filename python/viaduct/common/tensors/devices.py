"""What Viaduct asks of a GPU: pinned memory, and copies beside the script's stream.

All calls go through the module of the tensor's device, such as torch.cuda. Not run on a GPU.
"""
from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator, Sequence
from typing import Any

import torch

PORTABLE = 1                # cudaHostRegisterPortable: the pages count as pinned for every GPU
fallbacks: list[str] = []   # notices, until the rank has a link to tell them
_told: set[str] = set()


def is_gpu(device: torch.device) -> bool:
    return device.type not in ("cpu", "meta")


def module_of(device: torch.device) -> Any:
    return getattr(torch, device.type)


def _fall_back(what: str, why: Exception, advice: str) -> None:
    if what not in _told:
        _told.add(what)
        first_line = str(why).partition("\n")[0]
        fallbacks.append(f"cannot {what} ({first_line}), so the run takes plain copies between "
                         f"GPU and host, which are slower. {advice}")


def _check(device: torch.device, code: Any) -> None:
    if int(code):
        # CUDA keeps the error for the next launch, which must not be one of the script's.
        with contextlib.suppress(RuntimeError):
            torch.ones(1, device=device)
        raise RuntimeError(f"CUDA error {int(code)}")


class Pinned:
    """Registers mapped host memory, if the driver lets it. Copies are right either way.

    Call release() before the memory is unmapped or its pages are dropped, with no copy under way.
    """

    def __init__(self, device: torch.device, address: int, size_bytes: int) -> None:
        self._device, self._address, self.is_pinned = device, address, False
        module = module_of(device)
        try:
            with module.device(device):
                _check(device, module.cudart().cudaHostRegister(address, size_bytes, PORTABLE))
            self.is_pinned = True
        except (RuntimeError, AttributeError) as why:
            _fall_back("pin host memory", why,
                       "Check `ulimit -l`, and that VIADUCT_SHM_DIR is a tmpfs")

    def release(self) -> None:
        if self.is_pinned:
            self.is_pinned, module = False, module_of(self._device)
            with contextlib.suppress(RuntimeError), module.device(self._device):
                _check(self._device, module.cudart().cudaHostUnregister(self._address))


@functools.cache
def side_stream(device: torch.device, purpose: str) -> Any:
    try:
        return module_of(device).Stream(device)
    except RuntimeError as why:
        _fall_back("make a stream", why, "Check the machine with `viaduct doctor`")
        return None


@contextlib.contextmanager
def beside(device: torch.device, purpose: str) -> Iterator[Any]:
    """Queues work on this purpose's own stream, behind all that the current stream has so far.

    Yields the stream, or the current one if none can be made. The caller waits for it, and keeps
    the tensors alive and unchanged until then.
    """
    module = module_of(device)
    current, stream = module.current_stream(device), side_stream(device, purpose)
    if stream is None:
        yield current
        return
    stream.wait_stream(current)
    with module.stream(stream):
        yield stream


def empty(shape: Sequence[int], dtype: torch.dtype, is_pinned: bool = False) -> torch.Tensor:
    """A host tensor as from torch.empty, which a program may have replaced in all threads.

    Inside zero.Init of DeepSpeed 0.19, torch.empty and its kin cast each float tensor to 16 bits.
    """
    return torch.empty(0, dtype=torch.uint8, device="cpu").new_empty(
        shape, dtype=dtype, device="cpu", pin_memory=is_pinned)


def pinned_like(tensor: torch.Tensor) -> torch.Tensor:
    """An empty, contiguous host tensor from PyTorch's cache of pinned memory, or a plain one."""
    if "pin host memory" not in _told:
        try:
            return empty(tensor.shape, tensor.dtype, is_pinned=True)
        except RuntimeError as why:
            _fall_back("pin host memory", why, "Check `ulimit -l`")
    return empty(tensor.shape, tensor.dtype)
