"""Refuses a program whose micro-batches do more than add to the gradients."""
from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist

from ..gradients import callers
from ..group.observers import Observer, Treatment
from . import models, state
from .wishes import refuse, trusting

NAMES_MAX = 3
_LOCAL_STEPS = os.path.dirname(callers.__file__) + os.sep


def _begins_step() -> bool:
    """Returns whether DDP or local steps make this call, once in a step's first forward pass."""
    return any(frame.f_code.co_name in ("_pre_forward", "_post_forward")
               and frame.f_code.co_filename.endswith("/nn/parallel/distributed.py")
               or frame.f_code.co_name == "before_forward"
               and frame.f_code.co_filename.startswith(_LOCAL_STEPS) for frame in callers.frames())


def _handles_signal() -> bool:
    """Returns whether Lightning's handler makes this call. A stop must not end in a refusal."""
    return any(frame.f_code.co_name == "_sigterm_notifier_fn" for frame in callers.frames())


class Calls(Observer):
    """Watches the calls of groups that span sites, from a step's first micro-batch to its last."""

    def __init__(self) -> None:
        self._thread = 0
        self._hear: Callable[[str], None] | None = None
        self._gaps: list[str] = []      # the last call after each micro-batch

    def crosses(self, ranks: Sequence[int], call: str, size_bytes: int,
                treatment: Treatment | None) -> None:
        if (hear := self._hear) and (threading.get_ident() == self._thread
                                     or torch._C._current_graph_task_id() >= 0
                                     ) and not _handles_signal():
            hear(call)

    def route(self, ranks: Sequence[int], call: str, tensor: torch.Tensor | None) -> None:
        """Also hears the calls that local steps keep inside the site."""
        self.crosses(ranks, call, 0, None)

    def _listen(self, hear: Callable[[str], None]) -> None:
        self._thread, self._hear = threading.get_ident(), hear

    def in_batch(self, is_first: bool) -> None:
        """Refuses calls inside a micro-batch, which the ranks would make unequally often."""
        def hear(call: str) -> None:
            if not (is_first and _begins_step()):
                refuse(f"each micro-batch calls {call} with other ranks, at {callers.line()}",
                       "Make that call once in a step")
        self._listen(hear)

    def in_gap(self, has_computed: bool) -> None:
        """Notes the calls between two micro-batches.

        It refuses them at a lender that has not computed yet, which would make DDP's calls later.
        """
        def hear(call: str) -> None:
            self._gaps[-1] = f"{call} with other ranks between micro-batches, at {callers.line()}"
            if not has_computed:
                refuse(f"it calls {self._gaps[-1]}", "Make that call once in a step")
        self._gaps.append("")
        self._listen(hear)

    def end(self) -> str:
        """Stops listening. Returns a call that has come after each micro-batch, or nothing."""
        gaps, self._gaps, self._hear = self._gaps, [], None
        return gaps[0] if gaps and all(gaps) else ""


def _compare(actor: str, before: state.Marks, after: state.Marks) -> None:
    if names := state.changed(before, after)[:NAMES_MAX]:
        refuse(f"{actor} changes {', '.join(f'`{name}`' for name in names)}, which would differ "
               "from torchrun's", trusting(", ".join(names), "no loss depends on that"))


class State:
    """Refuses changes of state. owners: return what a micro-batch may use, besides the model."""

    def __init__(self, model: torch.nn.Module, owners: Callable[[], Iterable[object]],
                 trust: frozenset[str], has_local_steps: bool) -> None:
        self._model, self._owners, self._trust = model, owners, trust
        self._shard_groups = models.shard_groups(model)
        self._weights = (state.Weights.UNSEEN if self._shard_groups else
                         state.Weights.VERSIONS if has_local_steps else state.Weights.VALUES)
        self._before_gap: state.Marks | None = None

    def _marks(self) -> state.Marks:
        return state.marks([self._model, *self._owners()], self._trust, self._weights)

    def _marks_of_model(self) -> state.Marks:
        """Marks the model without the trainer or a callback, which count between micro-batches."""
        return state.marks([self._model], self._trust, self._weights, self._owners())

    def begin_gap(self) -> None:
        """Marks the model, where a hook between two micro-batches may leave data for the next."""
        self._before_gap = self._marks_of_model()

    def end_gap(self) -> None:
        before, self._before_gap = self._before_gap, None
        if before is not None:
            _compare("a hook between micro-batches", before, self._marks_of_model())

    def _calls_inside(self) -> int:
        """Counts the calls of PyTorch's own groups, which no observer hears."""
        count = 0
        groups: list[Any] = [each for each in dist.distributed_c10d._world.pg_map
                             if type(each) is dist.ProcessGroup and each.size() > 1]
        for group in groups:
            if group not in self._shard_groups:
                with contextlib.suppress(RuntimeError):     # a backend may not count
                    count += group._get_sequence_number_for_group()
        return count

    @contextlib.contextmanager
    def unchanged(self) -> Iterator[None]:
        before, calls = self._marks(), self._calls_inside()
        yield
        if self._calls_inside() != calls:
            refuse("each micro-batch makes a call with other ranks of its site")
        _compare("a micro-batch", before, self._marks())
