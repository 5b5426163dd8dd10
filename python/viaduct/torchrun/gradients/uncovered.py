"""Names the large traffic that crosses beside the codec. Only rank 0 does."""
from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import torch

from ...common.size_text import size_text
from ...common.tensors import codecs
from .. import channel
from ..group.observers import Observer, Treatment
from . import callers
from .meter import IN_A_ROW, WATCHED_CALLS

WATCHED_PERIODS = 100
LEAST_BYTES, LEAST_SHARE = 1 << 16, 0.25    # of one period, and relative to its coded bytes
BUFFERS = "the model's buffers"
NAMES_MAX = 4


def _origin(call: str) -> str:
    moves_buffers = any(frame.f_code.co_name in ("_sync_module_buffers", "share_buffers", "depart")
                        and callers.is_library(frame) for frame in callers.frames())
    return BUFFERS if moves_buffers else f"{call} at {callers.line()}"


class Uncovered(Observer):
    """Counts the bytes without a codec in each period, which begins with a coded sum.

    So a period is a step, or with local steps a round.
    """

    def __init__(self, period: str) -> None:
        self._period = period
        self._periods_left, self._calls_left = WATCHED_PERIODS, WATCHED_CALLS
        self._step, self._element_bytes, self._coded_bytes = -1, 4, 0
        self._plain: Counter[str] = Counter()
        self._recent: list[Counter[str]] = []   # of the periods in a row that had much

    def treat(self, ranks: Sequence[int], tensor: torch.Tensor) -> None:
        self._element_bytes = tensor.element_size()

    def crosses(self, ranks: Sequence[int], call: str, size_bytes: int,
                treatment: Treatment | None) -> None:
        self._calls_left -= 1
        if self._periods_left <= 0 or self._calls_left < 0:
            return
        if treatment and treatment.codec:
            if self._step != channel.steps():
                self._end_period()
            self._coded_bytes += codecs.size_bytes(treatment.codec.name,
                                                   size_bytes // self._element_bytes)
        elif self._coded_bytes and size_bytes > LEAST_BYTES // 256:
            self._plain[_origin(call)] += size_bytes

    def _end_period(self) -> None:
        is_much = sum(self._plain.values()) >= max(LEAST_BYTES, LEAST_SHARE * self._coded_bytes)
        self._recent = [*self._recent, self._plain] if is_much else []
        if len(self._recent) == IN_A_ROW:
            self._tell(min(self._recent, key=lambda each: sum(each.values())))
        self._periods_left -= 1
        self._step, self._coded_bytes, self._plain = channel.steps(), 0, Counter()

    def _tell(self, plain: Counter[str]) -> None:
        self._periods_left = 0
        largest = dict(plain.most_common(NAMES_MAX))
        names = ", ".join(f"{name} ({size_text(size)})" for name, size in largest.items())
        advice = ("Buffers cross if they differ between the ranks. To let each rank keep its own, "
                  "give DDP broadcast_buffers=False." if BUFFERS in largest else
                  "Send less in these calls, or make them less often.")
        channel.notice("slow-link/uncovered", (
            f"the codec does not cover {size_text(sum(plain.values()))} of each {self._period}, "
            f"beside {size_text(self._coded_bytes)} that it sends: {names}. {advice}"))
