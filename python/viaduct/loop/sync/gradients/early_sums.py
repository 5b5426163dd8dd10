"""On GPUs, averages DDP's large gradients inside the site during the last backward pass.

The means grow in DDP's buckets, and `.grad` stays the rank's own until run.average(). That call
takes them if no rank has used its gradients since. Otherwise it sends the same messages itself. So
a wrong guess of the last pass costs time, and neither a guess nor a restart changes a bit.

Plain DDP puts the mean into `.grad` after each pass. A script that clips or drops a rank's gradient
before run.average() would then train differently on GPUs. A bare model gets no early sums, because
a second copy may not fit its GPU. Nor do synchronous steps between sites, whose link takes far
longer than the reduce-scatter.
"""
from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple, Optional

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from ....common.tensors import devices
from ....errors import TrainingError
from ...mesh import buckets, models, transport_check
from ...mesh.site import Site
from ...mesh.sums import Sums
from . import untouched
from .ddp import Answer, Handover, unchanged
from .last_pass import NEVER, Guess, Report, is_hit, next_guess

# With these, the buckets are no second copy that lasts, or DDP ends a pass in another way.
UNUSUAL = ("gradient_as_bucket_view", "static_graph", "skip_all_reduce_unused_params",
           "lazy_bucket_allocation", "require_manual_backward_finalization")
DTYPES = (torch.float32, torch.bfloat16, torch.float16)
Reports = Sequence[Optional[Report]]    # of one rank, by model; None: not in this run.average()


def _after_backward(call: Any) -> None:
    torch.autograd.Variable._execution_engine.queue_callback(call)


def _is_dense(parameter: Tensor) -> bool:
    """Then DDP lays its gradient out with the parameter's strides."""
    return parameter.is_contiguous() or parameter.is_contiguous(memory_format=torch.channels_last)


class _Plan(NamedTuple):
    """Of one bucket. To make its views in each step would take as long as to send them."""

    buffer: Tensor
    means: list[tuple[Tensor, Tensor]]
    messages: list[buckets.Message]
    is_direct: bool
    answer: Answer


class _Model:
    """One module in DDP. names: of the parameters that are averaged early, by id."""

    def __init__(self, ddp: DistributedDataParallel, names: dict[int, str], site: Site,
                 key: str) -> None:
        self._ddp, self.names, self._site, self._key = ddp, names, site, key
        self.guess = Guess()
        self._averages = self._passes = 0       # the passes count since the latest average
        self._adding: buckets.Means | None = None
        self._means: list[tuple[Tensor, Tensor]] = []       # parameter, view of a bucket
        self._plans: dict[int, _Plan] = {}
        self._marks: list[untouched.Mark | None] = []
        self._probe: untouched.Probe | None = None
        self._is_probed = self._has_hidden_writes = False
        self._sums: Tensor | None = None        # of the gradients at the end of that pass
        self.lost_writes: Tensor | None = None  # a flag, which stays on the GPU

    def _is_usual(self) -> bool:
        return not self._ddp._join_config.enable and not any(
            getattr(self._ddp, option, False) for option in UNUSUAL)

    def on_bucket(self, bucket: dist.GradBucket, device: torch.device) -> Answer | None:
        """DDP calls it outside no_sync, for the same buckets in the same order on all ranks."""
        if (index := bucket.index()) == 0:
            self._release()
            self._probe = None
            self._passes += 1
            if self._passes == self.guess.last and self._is_usual() and self._site.all_come(
                    f"{self._key}/{self._averages}"):
                self._adding = buckets.Means(device, torch.float32)
        if not self._is_probed and self.guess != NEVER and bucket.is_last() and self._is_usual():
            _after_backward(lambda: _after_backward(self._begin_probe))     # after DDP's callback
        if self._adding is None:
            return None
        plan = self._plan(index, bucket, self._adding)
        self._means += plan.means
        # NCCL has a stream of its own. Only copies into fp32, and the wait, need another.
        if plan.is_direct:
            self._adding.of_large(plan.messages)
            return plan.answer
        with devices.beside(device, "sums") as stream:
            self._adding.of_large(plan.messages)
            if bucket.is_last():
                self._adding.wait()
                self._adding = None
                _after_backward(functools.partial(self._hide_gradients, device, stream))
        return plan.answer

    def _plan(self, index: int, bucket: dist.GradBucket, adding: buckets.Means) -> _Plan:
        """If DDP lays its buckets out anew, they get new buffers."""
        buffer = bucket.buffer()
        if index in self._plans:
            if self._plans[index].buffer is buffer:
                return self._plans[index]
            self._plans.clear()
        means = [(p, slot.as_strided(p.shape, p.stride()))
                 for p, slot in zip(bucket.parameters(), bucket.gradients()) if id(p) in self.names]
        messages = [message for p, mean in means
                    for message in adding.messages(mean, narrow=p.dtype != torch.float32)]
        self._plans[index] = _Plan(buffer, means, messages, not bucket.is_last() and all(
            each.is_direct for each in messages), unchanged(bucket))
        return self._plans[index]

    def _begin_probe(self) -> None:
        self._probe = untouched.Probe(p for p in self._ddp.parameters() if id(p) in self.names)

    def _hide_gradients(self, device: torch.device, stream: Any) -> None:
        """DDP's own callback is next, which copies the buckets into `.grad`: onto themselves."""
        devices.module_of(device).current_stream(device).wait_stream(stream)
        own = [p.grad for p, _ in self._means]
        for (p, mean), gradient in zip(self._means, own):
            if gradient is not None:
                p.grad = mean
        _after_backward(functools.partial(self._show_gradients, own))

    def _show_gradients(self, own: list[Tensor | None]) -> None:
        for (p, _), gradient in zip(self._means, own):
            if gradient is not None:
                p.grad = gradient
            elif p.grad is not None:        # DDP has made it, because another rank has one
                p.grad.zero_()
        self._sums = untouched.word_sums(p for p, _ in self._means)
        self._marks = [untouched.watch(p) for p, _ in self._means]

    def _release(self) -> dict[str, Tensor]:
        """The means, if they are still those of the gradients."""
        means, marks = self._means, self._marks
        self._means, self._marks, self._adding = [], [], None
        kept = sum(untouched.release(p, mark) for (p, _), mark in zip(means, marks))
        return {self.names[id(p)]: mean for p, mean in means} if kept == len(means) else {}

    def end(self) -> tuple[Report, dict[str, Tensor]]:
        if self._probe:     # that counts as a use, so no means hold before its answer
            found, self._probe = self._probe.has_hidden_write(), None
            self._is_probed, self._has_hidden_writes = found is not None, bool(found)
        parameters = [p for p, _ in self._means]
        passes, means = self._passes, self._release()
        now = untouched.word_sums(parameters) if means else None
        if now is not None and self._sums is not None:
            is_lost = (self._sums != now).any()
            self.lost_writes = is_lost if self.lost_writes is None else self.lost_writes | is_lost
        self._averages, self._passes = self._averages + 1, 0
        return (0 if self._has_hidden_writes else passes, bool(means)), means


class EarlySums:
    """Each run.average() calls report(), and then agree() with what all ranks have reported."""

    def __init__(self, site: Site, sums: Sums, parameters: Mapping[str, Tensor],
                 handover: Handover) -> None:
        self._sums = sums
        self._models: list[_Model] = []
        self._found: dict[int, dict[str, Tensor]] = {}
        wrappers = Counter(id(p) for ddp in handover.wrappers for p in ddp.parameters())
        sparse = {id(p) for ddp in handover.hooked for p in models.sparse_weights(ddp)}
        fit = {id(p): name for name, p in parameters.items()
               if wrappers[id(p)] == 1 and buckets.is_large(p) and p.dtype in DTYPES
               and _is_dense(p) and id(p) not in sparse}
        for number, ddp in enumerate(handover.hooked):
            names = {id(p): fit[id(p)] for p in ddp.parameters() if id(p) in fit}
            if names and ddp.process_group.size() == site.size and all(
                    p.device == sums.device for p in ddp.parameters()):
                self._models.append(_Model(ddp, names, site, f"ddp {number}"))
                handover.listeners[number] = functools.partial(self._models[-1].on_bucket,
                                                               device=sums.device)
        mine = [sorted(model.names.values()) for model in self._models]
        if any(its != mine for its in site.share(lambda: mine)):
            self._models = []
            handover.listeners.clear()

    def report(self, names: Collection[str]) -> Reports:
        """Before the gradients of these parameters are looked at."""
        reports: list[Report | None] = [None] * len(self._models)
        wanted = set(names)
        for i, model in enumerate(self._models):
            if not wanted.isdisjoint(model.names.values()):
                reports[i], self._found[i] = model.end()
        return reports

    def check(self) -> None:
        """Before the weights are sealed or leave the site. It waits for the GPU."""
        for model in self._models:
            flag, model.lost_writes = model.lost_writes, None
            if flag is not None and flag.item():
                raise TrainingError(
                    "native code has changed a gradient between backward() and run.average(), "
                    "and the mean lacks that change. Read p.grad in Python before you call the "
                    "extension, or give DDP gradient_as_bucket_view=True. Then resume the run.")

    def agree(self, ranks: Sequence[Reports]) -> dict[str, Tensor]:
        """Collective. The means that hold on all ranks."""
        found, self._found, known = self._found, {}, {}
        for i, (model, reports) in enumerate(zip(self._models, zip(*ranks))):
            known.update(found[i] if is_hit(reports) else {})
            model.guess = next_guess(model.guess, reports)
            if model.guess.last and not self._sums.may_use(transport_check.all_reduce):
                model.guess = Guess()
        return known
