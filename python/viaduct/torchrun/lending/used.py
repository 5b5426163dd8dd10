"""With FSDP2, refuses a step whose micro-batches give gradients to different parameters.

FSDP2 sums the gradients that a rank has, without their names. So a lender that lacks one would not
match the others. Up to PyTorch 2.14, it also adds up the micro-batches of one rank in that way.

A comparison between the sites would be more exact, but each step would wait for it.
"""
from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from ... import patches
from ..gradients.fsdp import FSDP
from .wishes import refuse


class Used:
    """Compares the parameters that a step's micro-batches use, in all trainings of this process."""

    def __init__(self) -> None:
        self._of_step: set[Any] = set()
        self._of_batch: set[Any] | None = None      # while one is checked

    def install(self) -> None:
        patches.wrap(f"{FSDP}._fsdp_param_group:FSDPParamGroup.post_backward", self._note)

    def _note(self, original: Callable[..., Any], group: Any, *arguments: Any) -> Any:
        if self._of_batch is not None:
            sums_all = getattr(group, "reduce_scatter_unused_params", False)
            self._of_batch.update(
                each for each in group.fsdp_params if sums_all
                or getattr(getattr(each, "_unsharded_param", None), "grad", None) is not None)
        return original(group, *arguments)

    def begin_step(self) -> None:
        self._of_step = set()

    @contextlib.contextmanager
    def alike(self, is_last: bool) -> Iterator[None]:
        """Compares the parameters that a micro-batch uses with those of its step.

        Any but the last one may skip its backward pass.
        """
        used = self._of_batch = set()
        try:
            yield
        finally:
            self._of_batch = None
        self._of_step = self._of_step or used
        if (used or is_last) and (some := used ^ self._of_step):
            name = min(str(each._param_fqn) for each in some)
            refuse(f"with FSDP2, only some micro-batches of a step use `{name}`, so the sites "
                   "would sum different gradients",
                   "Let all micro-batches of a step use the same parameters")
