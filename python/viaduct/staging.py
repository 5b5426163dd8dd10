"""Between a GPU's memory and the run's: pinned buffers, copied by a stream of their own.
This serves the models that gpu.py refuses.

    send    sums on the device -> landing buffer -> pinned buffer -> event -> the run's memory
    load    the step's weights -> pinned buffer -> landing buffer -> event -> the model's tensors

A few pairs of buffers go round, so what is pinned does not grow with the model. While one pair
crosses, the host copies out of another. Types and layouts of the model's tensors change on the
device: fp32 crosses, in pieces that lie one behind the other.
"""
from __future__ import annotations

import itertools
from typing import Any, Dict, Iterable, Iterator, List, Tuple

import torch

ELEMENTS = 2**22        # of a buffer: 16 MiB
BUFFERS = 4             # 64 MiB pinned for each device of a process

Pair = Tuple[torch.Tensor, torch.Tensor]    # on the device, in the host's memory; of one shape


class Cuda:
    """All that depends on the kind of device. tests/oracle/late_device.py is another one, whose
    copies come as late as they may."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self.side = torch.cuda.Stream(device)

    def script(self) -> Any:
        """The stream that the script computes on."""
        return torch.cuda.current_stream(self._device)

    def event(self) -> Any:
        return torch.cuda.Event(blocking=True)      # who waits for it leaves the core to others

    def pinned(self, count: int) -> torch.Tensor:
        return torch.empty(count, dtype=torch.float32, device="cpu", pin_memory=True)

    def landing(self, count: int) -> torch.Tensor:
        return torch.empty(count, dtype=torch.float32, device=self._device)

    def copy(self, to: torch.Tensor, source: torch.Tensor) -> None:
        """By the side stream; comes back at once."""
        with torch.cuda.stream(self.side):
            to.copy_(source, non_blocking=True)


KINDS: Dict[str, Any] = {"cuda": Cuda}      # by type of device; others copy at once


def cut(pair: Pair, most: int) -> Iterator[Pair]:
    """Both tensors in the same pieces of at most `most` elements, whatever their strides."""
    tensor, view = pair
    if tensor.numel() <= most:
        if tensor.numel():
            yield pair
        return
    row = tensor[0].numel()
    if row > most:
        for both in zip(tensor, view):
            yield from cut(both, most)
        return
    rows = most // row
    for at in range(0, len(tensor), rows):
        yield tensor[at:at + rows], view[at:at + rows]


def loads(pairs: Iterable[Pair], most: int) -> Iterator[List[Pair]]:
    """Pieces that fill a buffer together."""
    load: List[Pair] = []
    room = most
    for pair in pairs:
        for piece in cut(pair, most):
            if piece[0].numel() > room:
                yield load
                load, room = [], most
            load.append(piece)
            room -= piece[0].numel()
    if load:
        yield load


class Buffers:
    """A pinned buffer, the one on the device that it is copied to or from, and what is in them."""

    def __init__(self, kind: Any, elements: int) -> None:
        self.pinned, self.landing = kind.pinned(elements), kind.landing(elements)
        self.crossed = kind.event()
        self.load: List[Pair] = []

    def places(self, buffer: torch.Tensor) -> Iterator[Tuple[Pair, torch.Tensor]]:
        """Each piece of the load with its place in a buffer."""
        at = 0
        for piece in self.load:
            count = piece[0].numel()
            yield piece, buffer[at:at + count].view(piece[0].shape)
            at += count

    def used(self, buffer: torch.Tensor) -> torch.Tensor:
        return buffer[:sum(tensor.numel() for tensor, _ in self.load)]


class Stage:
    """Copies of one device. Everything here happens in the script's main thread."""

    def __init__(self, kind: Any, elements: int) -> None:
        """elements: as many as ever cross at once."""
        self._kind, self._size = kind, max(min(elements, ELEMENTS), 1)
        self._ring = [Buffers(kind, self._size) for _ in range(BUFFERS)]
        self._computed = kind.event()
        self._rest: Iterator[List[Pair]] = iter(())

    def _cross(self, buffers: Buffers, to: torch.Tensor, source: torch.Tensor) -> None:
        """After all that the script's stream has been given until now."""
        self._computed.record(self._kind.script())
        self._kind.side.wait_event(self._computed)
        self._kind.copy(buffers.used(to), buffers.used(source))
        buffers.crossed.record(self._kind.side)

    def send(self, pairs: List[Pair]) -> None:
        """Begins to copy to the host. The tensors must stay as they are until finish()."""
        self._rest = loads(pairs, self._size)
        for buffers in self._ring:
            self._send_next(buffers)

    def _send_next(self, buffers: Buffers) -> None:
        buffers.load = next(self._rest, [])
        if buffers.load:
            for (tensor, _), place in buffers.places(buffers.landing):
                place.copy_(tensor)
            self._cross(buffers, buffers.pinned, buffers.landing)

    def finish(self) -> None:
        """What send() was given is in the host's memory."""
        for buffers in itertools.cycle(self._ring):
            if not buffers.load:
                return
            buffers.crossed.synchronize()
            for (_, view), place in buffers.places(buffers.pinned):
                view.copy_(place)
            self._send_next(buffers)

    def load(self, pairs: List[Pair]) -> None:
        """Copies from the host, which may change its memory afterwards. The script's stream goes on
        when the tensors are whole."""
        ring = itertools.cycle(self._ring)
        for load in loads(pairs, self._size):
            buffers = next(ring)
            buffers.crossed.synchronize()       # its last load has left
            buffers.load = load
            for (_, view), place in buffers.places(buffers.pinned):
                place.copy_(view)
            self._cross(buffers, buffers.landing, buffers.pinned)
            self._kind.script().wait_event(buffers.crossed)
            for (tensor, _), place in buffers.places(buffers.landing):
                tensor.copy_(place)
            buffers.load = []


class Stages:
    """One for each device that the model has tensors on."""

    def __init__(self) -> None:
        self._stages: Dict[torch.device, Stage] = {}

    def _by_device(self, pairs: List[Pair]) -> Iterator[Tuple[Any, List[Pair]]]:
        """With None: what is copied at once."""
        found: Dict[torch.device, List[Pair]] = {}
        for pair in pairs:
            found.setdefault(pair[0].device, []).append(pair)
        for device, own in found.items():
            if device.type in KINDS and device not in self._stages:
                self._stages[device] = Stage(KINDS[device.type](device),
                                             sum(tensor.numel() for tensor, _ in own))
            yield self._stages.get(device), own

    def load(self, pairs: List[Pair]) -> None:
        """Values of the second tensors, fp32 on the host, go into the first ones."""
        for stage, own in self._by_device(pairs):
            if stage:
                stage.load(own)
                continue
            for tensor, view in own:
                tensor.copy_(view)

    def send(self, pairs: List[Pair]) -> None:
        """Begins the reverse: the first tensors must stay as they are until finish()."""
        for stage, own in self._by_device(pairs):
            if stage:
                stage.send(own)
                continue
            for tensor, view in own:
                view.copy_(tensor)

    def finish(self) -> None:
        for stage in self._stages.values():
            stage.finish()


def apart(tensor: torch.Tensor) -> bool:
    """Whether its values cannot be computed in the run's memory."""
    return tensor.device.type != "cpu" or "cpu" in KINDS
