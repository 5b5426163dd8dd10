"""A model, or a rank's part of it, on one GPU: gradients and weights pass by device pointer.

libviaduct sums them on the GPU, with NCCL between ranks. All copies follow the script's current
stream. A lane's gradient is only queued, so the script continues with the next lane. Models that do
not qualify use host memory (staging.py), with bitwise identical lane sums.
"""
from __future__ import annotations

import itertools
import math
import os
import sys
import warnings
from pathlib import Path
from typing import Any, Callable, Dict, List, NamedTuple, Optional, Set, Tuple

import torch

from . import library, parallel
from .drafts import Hooks
from .errors import EXIT_AGAIN, ViaductError, exit_now
from .sums import Indexed, LaneSum, Weights, add_scaled
from .tensors import FROZEN, ROUNDED, Arena, Held

VARIABLE = "VIADUCT_GPU_SUMS"
# The fp32 models that a rank with one lane keeps on the GPU: weights, sums, what other ranks send,
# and the Exchange. A rank of a split model keeps six of its part. They may take half of the free
# memory; activations need the rest. The library checks again when it knows the lanes.
# The optimizer does not count: the library places it after the first step, if there is room.
COPIES, SPLIT_COPIES = 4, 6


class Gpu:
    """All calls of torch.cuda. tests/oracle/fake_gpu.py replaces this class."""

    TYPE = "cuda"

    def __init__(self, device: torch.device) -> None:
        self.device, self.name = device, str(device)

    def stream(self) -> int:
        """The cudaStream_t that the script computes on."""
        return torch.cuda.current_stream(self.device).cuda_stream

    def capturing(self) -> bool:
        return torch.cuda.is_current_stream_capturing()

    def free_bytes(self) -> int:
        torch.cuda.empty_cache()        # the library cannot use what PyTorch's allocator keeps
        return torch.cuda.mem_get_info(self.device)[0]


def _full_mark() -> Optional[Path]:
    """This file exists after a rank of the site ran out of memory beside sums on its GPU."""
    run, site = os.environ.get("VIADUCT_RUN"), os.environ.get("VIADUCT_SITE")
    return Path(run, "state", f"gpu-full-{site}") if run and site else None


def makes_room(why: Optional[BaseException], gpu: Optional[Gpu]) -> bool:
    """Whether a start with sums in host memory may overcome this exception. `auto` decides before
    any activation exists. If it may, the next start sums there."""
    mark = _full_mark()
    if not mark or not isinstance(why, RuntimeError) or not any(
            text in str(why) for text in ("CUDA out of memory", "error: out of memory",
                                          "ALLOC_FAILED")):
        return False
    try:
        if gpu is None:     # the sums were not the cause, and a smaller job may use the GPU again
            mark.unlink(missing_ok=True)
        elif os.environ.get(VARIABLE) != "on":
            mark.touch()
            return True
    except OSError:
        pass
    return False


def _obstacle(held: List[Held], gpu: Gpu, forced: bool) -> str:
    for h in held:
        if h.tensor is not None and h.flags != FROZEN and h.tensor.device != gpu.device:
            return f"'{h.name}' is on {h.tensor.device}, not on {gpu.device}"
    mark = _full_mark()
    if mark and mark.exists() and not forced:
        return ("the script ran out of GPU memory while the sums were there; to try again, set "
                f"{VARIABLE}=on")
    copies = COPIES if parallel.model_ranks() == 1 else SPLIT_COPIES
    needed = 4 * copies * sum(math.prod(h.shape) for h in held if not h.alias)
    free = gpu.free_bytes()
    if 2 * needed > free and not forced:
        return (f"sums on the GPU need about {needed >> 20} MB, more than half of its free "
                f"{free >> 20} MB; to try anyway, set {VARIABLE}=on")
    try:
        return library.check_device(gpu.name)
    except ViaductError as why:
        print(f"viaduct: starts again: {why}", file=sys.stderr)
        exit_now(EXIT_AGAIN)
        raise


def choose(held: List[Held]) -> Optional[Gpu]:
    """The GPU on which the library sums. None: it sums in host memory."""
    wish = os.environ.get(VARIABLE) or "auto"
    if wish not in ("auto", "on", "off"):
        raise ValueError(f"{VARIABLE} is '{wish}'. Set it to auto, on or off.")
    devices = [h.tensor.device for h in held if not h.flags and h.tensor.device.type == Gpu.TYPE]
    if not devices or wish == "off":
        return None
    gpu, given = Gpu(devices[0]), os.environ.get("VIADUCT_DEVICE", "")
    if given.startswith("cuda:") and given != gpu.name and len(set(devices)) == 1:
        warnings.warn(f"viaduct.join: this rank was given {given}, but the model is on {gpu.name}, "
                      f'which another rank may use. Call model.to("{given}").', stacklevel=4)
    why = _obstacle(held, gpu, wish == "on")
    if not why:
        return gpu
    if wish == "on":
        raise RuntimeError(f"{VARIABLE}=on, but gradients cannot be summed on the GPU: {why}.")
    print(f"viaduct: gradients are summed in host memory: {why}", flush=True)
    return None


def overlaps() -> bool:
    """Whether sums may begin during the backward pass (drafts.py). That needs PyTorch 2.3."""
    wish = os.environ.get("VIADUCT_GPU_OVERLAP") or "auto"
    if wish not in ("auto", "off"):
        raise ValueError(f"VIADUCT_GPU_OVERLAP is '{wish}'. Set it to auto or off.")
    return wish == "auto" and hasattr(getattr(torch, "compiler", None), "is_compiling")


def join_fields(held: List[Held], gpu: Optional[Gpu], local_steps: bool) -> Dict[str, Any]:
    """The fields of library.Config that depend on where the library sums."""
    if gpu is None:
        return {}
    reserve = 0 if os.environ.get(VARIABLE) == "on" else gpu.free_bytes() // 2
    fields = {"device": gpu.name.encode(), "device_reserve_bytes": reserve}
    if parallel.model_ranks() == 1:
        return dict(fields, drafts=not local_steps and overlaps())
    return dict(fields, part=library.parts([h.region for h in held], [h.gives for h in held]))


def _is_small(held: Held) -> bool:
    """The binding's own tensors are, except for the moments of local steps."""
    return held.tensor is None and not held.flags & ROUNDED


class Span(NamedTuple):
    """Neighbours in the arena, which one call copies."""

    first: int
    count: int
    flat: torch.Tensor
    on_gpu: bool


class Exchange:
    """fp32 memory for this rank's part of all tensors that are not frozen. New weights pass through
    it at the start of a step; then it holds one lane's sums. The binding's own small tensors are on
    the host."""

    def __init__(self, rank: library.Rank, arena: Arena, gpu: Gpu) -> None:
        self._rank, self._held, self._gpu = rank, arena.held, gpu
        self._spans: List[Span] = []
        self.views: Dict[int, torch.Tensor] = {}
        self.lanes_put: Set[int] = set()        # in this step
        own = [i for i, h in enumerate(arena.held) if not h.alias]
        for (frozen, on_gpu), indices in itertools.groupby(
                own, lambda i: (arena.held[i].flags == FROZEN, self._on_gpu(i))):
            if not frozen:
                span, views = self.new_span(list(indices), on_gpu)
                self._spans.append(span)
                self.views.update(views)

    def _on_gpu(self, index: int) -> bool:
        held = self._held[index]
        return not _is_small(held) and (held.tensor is None
                                        or held.tensor.device == self._gpu.device)

    def _zeros(self, count: int, on_gpu: bool) -> torch.Tensor:
        """An empty part gets one element, because an empty tensor has no address."""
        return torch.zeros(max(count, 1), dtype=torch.float32,
                           device=self._gpu.device if on_gpu else "cpu")

    def _stream(self, on_gpu: bool) -> Optional[int]:
        return self._gpu.stream() if on_gpu else None

    def new_span(self, indices: List[int], on_gpu: bool) -> Tuple[Span, Dict[int, torch.Tensor]]:
        """Zeros for these neighbours, and a view for each of them."""
        first, last, offsets = indices[0], indices[-1], self._rank.part_offsets
        end = offsets[last] + math.prod(self._held[last].shape)
        flat = self._zeros(end - offsets[first], on_gpu)
        views = {}
        for i in indices:
            shape = self._held[i].shape
            views[i] = flat.narrow(0, offsets[i] - offsets[first], math.prod(shape)).view(shape)
        return Span(first, last - first + 1, flat, on_gpu), views

    def fetch(self) -> None:
        """Fills the views with the weights of a new step."""
        self.lanes_put.clear()
        for span in self._spans:
            self._rank.fetch(span.first, span.count, span.flat, self._stream(span.on_gpu))

    def fetch_one(self, index: int) -> torch.Tensor:
        """One tensor of the step's weights, in new memory."""
        span, views = self.new_span([index], self._on_gpu(index))
        self._rank.fetch(index, 1, span.flat, self._stream(span.on_gpu))
        return views[index]

    def put(self, lane: int) -> None:
        """Hands the views over. The script's stream may overwrite them at once."""
        self.lanes_put.add(lane)
        for span in self._spans:
            self._rank.put(lane, span.first, span.count, span.flat, self._stream(span.on_gpu))


class GpuWeights(Weights):
    def __init__(self, arena: Arena, exchange: Exchange) -> None:
        super().__init__(arena)
        self._exchange = exchange
        # Lanes read these in every step, and a fetch would wait for the GPU.
        self._small = [i for i, h in enumerate(arena.held) if _is_small(h)]
        self._small += [i for i, _ in self.integers]

    def _copy_in(self, _address: int, frozen: Indexed) -> None:
        self._exchange.fetch()
        views = self._exchange.views
        for i, tensor in self.trained + self.buffers:
            parallel.local(tensor).copy_(views[i])
        self._views = {i: views[i].clone() for i in self._small}
        for i, tensor in frozen:
            parallel.local(tensor).copy_(self.view(i))

    def view(self, index: int) -> torch.Tensor:
        return self._views[index] if index in self._views else self._exchange.fetch_one(index)


class RoundWeights(GpuWeights):
    """With local steps, each lane begins with load() and writes its sums only at its end. So the
    exchange keeps a tensor's value until its change replaces it, and no fetch waits for the GPU."""

    def _copy_in(self, address: int, frozen: Indexed) -> None:
        super()._copy_in(address, frozen)
        self._views = {**self._exchange.views, **self._views}


class GpuLaneSum(LaneSum):
    def __init__(self, arena: Arena, weights: Weights, exchange: Exchange, rank: library.Rank,
                 gpu: Gpu) -> None:
        super().__init__(arena, weights, staged=False)
        self._exchange, self._views, self._lane = exchange, exchange.views, 0
        self._rank, self._gpu = rank, gpu
        runs = itertools.groupby((i for i, h in enumerate(arena.held) if not h.alias),
                                 lambda i: arena.held[i].flags)
        self._hooks = Hooks(weights.trained, [list(run) for flags, run in runs if not flags])

    def begin(self, _rank: library.Rank, lane: int) -> bool:
        self._lane, self._filled = lane, set()
        return lane not in self._exchange.lanes_put

    def expect_last(self, factor: Callable[[], float]) -> None:
        if self._rank.wants_drafts():
            stream = self._gpu.stream()
            self._hooks.install(lambda chunk: self._draft(chunk, factor(), stream))

    def _draft(self, chunk: List[int], factor: float, stream: int) -> None:
        """add_gradient() on a copy. The allocator reuses the copy's memory only in the order of the
        current stream, so it may be freed at once."""
        if self._gpu.stream() != stream or self._gpu.capturing():
            return
        with torch.no_grad():
            span, views = self._exchange.new_span(chunk, True)
            for i, view in views.items():
                param = self._arena.held[i].tensor
                if i in self._filled:
                    view.copy_(self._views[i])
                if param.grad is not None:
                    add_scaled(view, i in self._filled, param, factor)
        self._rank.draft(self._lane, span.first, span.count, span.flat, stream)

    def send_gradient(self) -> None:
        self._hooks.remove()

    def close(self) -> None:
        super().close()
        self._exchange.put(self._lane)


def weights_and_sum(rank: library.Rank, arena: Arena, gpu: Optional[Gpu], local_steps: bool = False
                    ) -> Tuple[Weights, LaneSum]:
    if gpu is None:
        weights = Weights(arena)
        return weights, LaneSum(arena, weights)
    exchange = Exchange(rank, arena, gpu)
    weights = (RoundWeights if local_steps else GpuWeights)(arena, exchange)
    return weights, GpuLaneSum(arena, weights, exchange, rank, gpu)
