"""A rank under `viaduct rehearse`: it writes down what each step sees, dies once, and halts.

A trace has one JSON line for each group of values. cli/rehearsal/rehearse_trace.c compares them.
"""
from __future__ import annotations

import collections
import dis
import json
import os
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from ..position import EPOCHS
from ..tensors import generators
from . import rehearsal_values
from .rehearsal_values import flatten, text_of

if TYPE_CHECKING:
    from ..steps import Steps


class Rehearsal:
    """`orders`: folder of the traces, and after how many steps to kill (0: never) and to halt."""

    def __init__(self, steps: Steps, orders: str) -> None:
        said = json.loads(orders)
        self._steps, self._halt_step = steps, said["halt"]
        self._kill_step = None if steps.resumed else said["kill"] or None
        life = said["life"] + (steps.resumed and bool(said["kill"]))
        self._path = Path(said["folder"], f"{steps.settings.site}-{steps.site.rank}.{life}")
        self._step: int | None = None
        self._counts: collections.Counter[str] = collections.Counter()
        steps.site.model.register_forward_pre_hook(self._on_forward, with_kwargs=True)

    def _write(self, kind: str, values: dict[str, str], at_boundary: bool = False) -> None:
        if self._step is None:
            return
        position = self._steps.position
        self._counts[kind] += 1
        line = {"step": self._step, "kind": kind, "count": self._counts[kind], "values": values,
                "boundary": at_boundary, "epoch": position.at if position.kind == EPOCHS else None}
        with self._path.open("a") as file:
            file.write(json.dumps(line) + "\n")

    def _rates(self) -> dict[str, str]:
        """With the momentum and all else that a schedule may change."""
        return {f"{key} of {type(optimizer).__name__} {i + 1}, group {j + 1}": text_of(value)
                for i, optimizer in enumerate(self._steps.state.optimizers())
                for j, group in enumerate(optimizer.param_groups)
                for key, value in sorted(group.items(), key=lambda pair: pair[0] != "lr")
                if isinstance(value, (int, float, tuple, torch.Tensor))}

    # ---- what the run calls ----
    def boundary(self) -> None:
        """Causes come before their effects, because the first difference is reported."""
        steps = self._steps
        if self._step == steps.progress.step:       # the script has left a loop for the next
            return
        self._step = steps.progress.step
        self._counts.clear()
        tensors = {**steps.state.parameters(), **steps.state.buffers()}
        variables, unnamed = rehearsal_values.of_script(tensors.values())
        optimizers = {f"{type(one).__name__} {i + 1}": list(one.state.values())
                      for i, one in enumerate(steps.state.optimizers())}
        for kind, values in (("variable", variables), ("rate", self._rates()),
                             ("generator", _generators()), ("named", flatten(steps.named)),
                             ("unnamed", unnamed), ("weight", flatten(tensors)),
                             ("optimizer", {name: rehearsal_values.unordered(each)
                                            for name, each in optimizers.items()})):
            self._write(kind, values, at_boundary=True)
        if self._step >= self._halt_step:
            self.halt()

    def delivered(self, batch: Any) -> None:
        self._write("batch", flatten({"batch": batch}))

    def _on_forward(self, _: torch.nn.Module, args: Any, kwargs: Any) -> None:
        if not torch.compiler.is_compiling() and torch.is_grad_enabled():
            self._write("input", flatten({"argument": args, **kwargs}))

    def averages(self, loss: float | None) -> None:
        """Before the exchange, which after a restart returns the stored sum."""
        self._write("rate", self._rates())
        self._write("generator", _generators())
        self._write("loss", {} if loss is None else {"loss": text_of(loss)})
        self._write("gradient", flatten({name: parameter.grad for name, parameter
                                         in self._steps.weights.parameters.items()}))

    def averaged(self) -> None:
        if self._step == self._kill_step and self._steps.site.rank == 0:
            os.kill(os.getpid(), signal.SIGKILL)

    def watch(self, loop: Iterator[int]) -> Iterator[int]:
        """What stands behind a loop must not run: it would save a half-trained model."""
        try:
            yield from loop
        except GeneratorExit:
            if _breaks() and (self._step or self._steps.averaged):
                self.end()
            raise
        if self._step is not None:
            self.end()

    def end(self) -> None:
        """The script has no more steps."""
        self._steps.end_step()
        self._step = self._steps.progress.step
        self._counts.clear()
        self._write("last", flatten(self._steps.state.parameters()), at_boundary=True)
        self.halt()

    def halt(self) -> None:
        """Commits the newest seal, and waits for the stop that `viaduct rehearse` then sends."""
        self._steps.exchange("rehearse", {}, b"", {}, True)
        if threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)       # a handler might save the model
        self._path.with_name(self._path.name + ".halted").touch()
        while True:
            time.sleep(60)


def _generators() -> dict[str, str]:
    return {name: rehearsal_values.digest(state) for name, state in generators.get().items()}


def _breaks() -> bool:
    """Whether `break` closes the loop. An exception closes it too, and must take its course."""
    frame = next(rehearsal_values.script_frames(), None)
    return frame is not None and dis.opname[frame.f_code.co_code[frame.f_lasti]] in (
        "POP_TOP", "POP_ITER")
