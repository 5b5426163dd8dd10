"""Between the script's tensors and the run's memory: weights in, one lane's sums out."""
from __future__ import annotations

from typing import Callable, Dict, List, Tuple

import torch

from .library import Rank
from .parallel import clip_, local, local_gradient, mean_of, reshard
from .staging import Stages, apart
from .tensors import DELTA, FROZEN, Arena, from_bytes, to_bytes

SCHEDULE = "viaduct.schedule"   # bytes of follow.Followers.ahead()
USED = "viaduct.used"           # one element a trained parameter
USED_HERE, NOT_NOW = 1024.0, -1.0

Indexed = List[Tuple[int, torch.Tensor]]


class Weights:
    """Puts a step's values into the model, in place: compiled graphs keep the addresses."""

    def __init__(self, arena: Arena) -> None:
        own = [(i, h) for i, h in enumerate(arena.held) if h.tensor is not None and not h.alias]
        self._arena = arena
        self.trained: Indexed = [(i, h.tensor) for i, h in own if not h.flags]
        self.frozen: Indexed = [(i, h.tensor) for i, h in own if h.flags == FROZEN]
        self.buffers: Indexed = [(i, h.tensor) for i, h in own
                                 if h.flags & DELTA and h.tensor.is_floating_point()]
        self.integers: Indexed = [(i, h.tensor) for i, h in own
                                  if h.flags & DELTA and not h.tensor.is_floating_point()]
        self._homes = [(h.tensor, *h.home) for _, h in own if h.home]
        self._views: Dict[int, torch.Tensor] = {}
        self.stages = Stages()
        self._version: Dict[int, int] = {}
        self.loaded: Dict[int, torch.Tensor] = {}       # buffers as load() put them
        self._start: Dict[int, torch.Tensor] = {}       # ... and as each turn begins with them
        self._filled = False

    def load(self, address: int) -> None:
        """address: of the step's weights."""
        reshard(self._arena.fsdp_modules)
        with torch.no_grad():
            self._copy_in(address, [] if self._filled else self.frozen)     # they do not change
            for i, tensor in self.integers:
                tensor.copy_(from_bytes(self._views[i], tensor.dtype))
            self.loaded = self._start = self._copies()
            self._version = {i: local(t)._version for i, t in self.trained + self.frozen}
        self._filled = True

    def _copy_in(self, address: int, frozen: Indexed) -> None:
        self._views = self._arena.views(address)
        self.stages.load([(local(tensor), self._views[i])
                          for i, tensor in self.trained + self.buffers + frozen])

    def _copies(self) -> Dict[int, torch.Tensor]:
        return {i: t.detach().clone() for i, t in self.buffers + self.integers}

    def view(self, index: int) -> torch.Tensor:
        """A tensor's value at the servers: fp32; valid until the step is contributed."""
        return self._views[index]

    def clip_(self, max_norm: float) -> torch.Tensor:
        """Of the gradients at hand; returns their norm."""
        return clip_([(p, self._arena.gives[i]) for i, p in self.trained], max_norm)

    def adopt(self) -> None:
        """Of a buffer that the script has replaced (self.mean = ...) the value counts, in the
        memory that load() fills."""
        with torch.no_grad():
            for own, buffers, name in self._homes:
                now = buffers.get(name)
                if now is not own and now is not None:
                    own.copy_(now)
                    buffers[name] = own

    def begin(self) -> None:
        """What the script has made of buffers between two passes counts, too."""
        self.adopt()
        self._start = self._copies()

    def put_back(self) -> None:
        """Buffers as before the last micro-batch."""
        with torch.no_grad():
            for i, tensor in self.buffers + self.integers:
                tensor.copy_(self._start[i])

    def changed(self, all_of_them: bool, frozen_only: bool = False,
                restore: bool = True) -> List[int]:
        """Parameters that the script itself has changed since load(); with `restore` they get
        their values back.

        all_of_them: look also at those of which torch does not know it, because the script wrote
        to param.data. Rounding does not count: a script may move weights and move them back. But
        frozen ones may be averages, which move by little.
        """
        found, slack = [], {i: 64 for i, _ in self.trained}
        with torch.no_grad():
            for i, tensor in self.frozen if frozen_only else self.trained + self.frozen:
                own = local(tensor)
                if not own.numel() or (own._version == self._version[i] and not all_of_them):
                    continue
                kept = self.view(i).to(own)
                if not torch.equal(own, kept):
                    limit = slack.get(i, 0) * torch.finfo(own.dtype).eps * kept.abs().max()
                    if (own - kept).abs().max() > limit:
                        found.append(i)
                    if restore:
                        own.copy_(kept)
                if restore:
                    self._version[i] = own._version
        return found


def add_scaled(into: torch.Tensor, filled: bool, param: torch.Tensor, factor: float) -> None:
    """into += factor * param.grad. Unless `into` is filled, its old values count as zeros."""
    grad = local_gradient(param)
    grad = grad.to_dense() if grad.is_sparse else grad
    if not factor:
        if not filled:
            into.zero_()
    elif filled:
        into.add_(grad, alpha=factor)
    elif grad.dtype == into.dtype:
        torch.mul(grad, factor, out=into)
    else:                       # a product in half precision would round
        into.copy_(grad).mul_(factor)


class LaneSum:
    """One lane's contribution: sums over its samples, in the memory that the ranks share.

    Gradients on another device are summed there and cross once a lane: they begin when the lane's
    last one has come, while the script goes on with its turn.
    """

    def __init__(self, arena: Arena, weights: Weights, staged: bool = True) -> None:
        self._arena, self._weights = arena, weights
        self._apart = {i: torch.zeros_like(local(p), dtype=torch.float32)
                       for i, p in weights.trained + weights.buffers if staged and apart(p)}
        # of ranks that hold one model together one gives what several have; the others write here
        self._unseen: Dict[int, torch.Tensor] = {}
        self._views: Dict[int, torch.Tensor] = {}
        self._filled: set = set()

    def begin(self, rank: Rank, lane: int) -> bool:
        """False: the lane was already closed in this step."""
        address = rank.gradient(lane)
        if not address:
            return False
        self._views = dict(self._arena.views(address))
        for i, view in self._views.items():
            if not self._arena.gives[i]:
                if i not in self._unseen:
                    self._unseen[i] = torch.empty_like(view)
                self._views[i] = self._unseen[i]
        self._filled = set()
        return True

    def add_gradient(self, factor: float) -> None:
        """Adds factor * .grad of each trained parameter; 0: nothing, also of a NaN."""
        with torch.no_grad():
            for i, param in self._weights.trained:
                if param.grad is not None:
                    into = self._apart.get(i, self._views[i])
                    add_scaled(into, i in self._filled, param, factor)
                    self._filled.add(i)

    def expect_last(self, factor: Callable[[], float]) -> None:
        """The rank's last micro-batch of the step begins. factor(): a guess of add_gradient's."""

    def add_changes(self, count: int) -> None:
        """What local steps have changed, as a gradient: count * (value before - value now)."""
        with torch.no_grad():
            for i, param in self._weights.trained:
                now = local(param)
                before = self._weights.view(i).to(now)      # rounded as the step's weights were
                into = self._apart.get(i, self._views[i])
                torch.sub(before.float(), now.float(), out=into)
                into.mul_(float(count))
                self._filled.add(i)
        self.send_gradient()

    def send_gradient(self) -> None:
        """The lane's last one was added: sums on another device set out."""
        self._send(self._weights.trained)

    def _send(self, tensors: Indexed) -> None:
        with torch.no_grad():
            self._weights.stages.send([(self._apart[i], self._views[i]) for i, _ in tensors
                                       if i in self._apart and i in self._filled
                                       and self._arena.gives[i]])

    def add_buffers(self, count: int) -> None:
        """Adds count * (value now - value at the step's beginning) of each float buffer."""
        with torch.no_grad():
            for i, buffer in self._weights.buffers:
                before = self._weights.loaded[i]
                moved = buffer.float() - before.float()
                # a mask of -inf has not moved
                moved.masked_fill_((buffer == before) | (buffer.isnan() & before.isnan()), 0)
                moved = mean_of(moved)
                into = self._apart.get(i, self._views[i])
                if i in self._filled:
                    into.add_(moved, alpha=float(count))
                else:
                    torch.mul(moved, float(count), out=into)
                self._filled.add(i)

    def replace(self, index: int, value: torch.Tensor, samples: int) -> None:
        """This lane alone gives the tensor a new value; samples: of the whole step."""
        into = self._views[index]
        torch.sub(value.to(into.device), self._weights.view(index), out=into).mul_(float(samples))
        self._filled.add(index)

    def replace_integers(self, samples: int) -> None:
        for i, tensor in self._weights.integers:
            self.replace(i, to_bytes(tensor, self._views[i].device), samples)

    def mark_used(self, index: int, count: int) -> None:
        """For unused(): which parameters had a gradient from this lane's `count` samples."""
        before = self._weights.view(index)
        here = torch.tensor([i in self._filled for i, _ in self._weights.trained], device="cpu")
        now = torch.where(here, USED_HERE, torch.where(before == 0, 0.0, NOT_NOW))
        torch.sub(now, before, out=self._views[index]).mul_(float(count))
        self._filled.add(index)

    def close(self) -> None:
        """The sums are whole. What had no part in this lane is zero."""
        self._weights.stages.finish()
        self._send(self._weights.buffers)
        for i, view in self._views.items():
            if i not in self._filled:
                view.zero_()
        self._weights.stages.finish()


def unused(marks: torch.Tensor) -> Tuple[List[int], List[int]]:
    """Of the step before: parameters that had a gradient earlier but not then, and never yet."""
    return ((marks < -0.5).nonzero().flatten().tolist(),
            (marks.abs() <= 0.5).nonzero().flatten().tolist())
