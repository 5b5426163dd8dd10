"""A rank under `viaduct rehearse`: it writes down what each step sees, dies once, and halts.

A trace has one JSON line for each group of values. ../rehearsal/traces.py compares them.

Many GPU kernels add in a varying order, so a rehearsal asks PyTorch for deterministic ones. It
seals each step, because a seal that comes by time could lie before all state that the script
forgot.
"""
from __future__ import annotations

import collections
import json
import os
import signal
import threading
import time
import traceback
from collections.abc import Iterator, Mapping
from pathlib import Path

import torch

from ... import patches
from ...common.rehearsal.files import append_line
from ...common.tensors import devices, generators
from ...ending import exit_now
from ..mesh.site import Site
from ..position import EPOCHS, Position
from ..progress import Progress
from ..state.capture import State
from ..stepping.steps import Steps
from ..sync.communicator import Communicator
from . import rehearsal_values
from .forgotten import Script
from .rehearsal_values import flatten, text_of

TIMED_PARAMETERS = 1_000_000    # on CPUs, the step of a smaller model shows only fixed costs


class Rehearsal:
    """`orders`: folder of the traces, and after how many steps to kill (0: never) and to halt."""

    def __init__(self, orders: str, steps: Steps, *, site: Site, site_name: str, resumed: bool,
                 state: State, named: Mapping[str, object], position: Position, progress: Progress,
                 comm: Communicator, script: Script) -> None:
        fields = json.loads(orders)
        self._steps, self._site, self._comm = steps, site, comm
        self._state, self._named, self._parameters = state, named, state.parameters()
        self._position, self._progress, self._script = position, progress, script
        self._halt_step = fields["halt"]
        self._kill_step = None if resumed else fields["kill"] or None
        life = fields["life"] + (resumed and bool(fields["kill"]))
        self._path = Path(fields["folder"], f"{site_name}-{site.rank}.{life}")
        self._step: int | None = None
        self._counts: collections.Counter[str] = collections.Counter()
        self._first_texts: dict[str, str] = {}
        self._resumed = resumed
        steps.observe(self.boundary)
        self._is_timed = bool(fields.get("timed"))      # then no step writes down anything
        if not self._is_timed:
            site.model.register_forward_pre_hook(self._on_forward, with_kwargs=True)
        if fields.get("kernels"):
            self._prepare(is_strict=fields["kernels"] == "strict")

    def _prepare(self, is_strict: bool) -> None:
        """Without deterministic kernels, no two runs on a GPU have the same bits.

        With warn_only alone, attention would keep its faster backward pass.
        """
        weights = self._parameters.values()
        on_gpu = any(devices.is_gpu(each.device) for each in weights)
        if on_gpu or sum(each.numel() for each in weights) >= TIMED_PARAMETERS:
            self._path.with_name("worth-timing").touch()
        if on_gpu and not torch.are_deterministic_algorithms_enabled():
            torch.use_deterministic_algorithms(True, warn_only=not is_strict)
            patches.replace("torch.backends:cudnn.benchmark", lambda _: False)
            self._path.with_name("made-deterministic").touch()

    def _write(self, kind: str, values: dict[str, str], at_boundary: bool = False) -> None:
        if self._step is None:
            return
        position = self._position
        self._counts[kind] += 1
        line = {"step": self._step, "kind": kind, "count": self._counts[kind], "values": values,
                "boundary": at_boundary, "epoch": position.at if position.kind == EPOCHS else None}
        append_line(self._path, line)

    def _rates(self) -> dict[str, str]:
        """With the momentum and all else that a schedule may change."""
        return {f"{key} of {type(optimizer).__name__} {i + 1}, group {j + 1}": text_of(value)
                for i, optimizer in enumerate(self._state.optimizers())
                for j, group in enumerate(optimizer.param_groups)
                for key, value in sorted(group.items(), key=lambda pair: pair[0] != "lr")
                if isinstance(value, (int, float, tuple, torch.Tensor))}

    # ---- what the run calls ----
    def boundary(self) -> None:
        if self._step == self._progress.step:       # the script has left a loop for the next
            return
        has_stepped, self._step = self._step is not None, self._progress.step
        self._counts.clear()
        if not self._is_timed:
            self._write_state()
            if has_stepped:     # by now, a restart has made again what each step overwrites
                self._write("carried", self._script.lasting(self._first_texts), at_boundary=True)
        if self._step >= self._halt_step:
            self.halt()

    def _texts_before_loop(self) -> dict[str, str]:
        """A restart cannot lose what the undisturbed loop never changes, like a list of files."""
        return {} if self._resumed else {
            path: value.text for path, value in self._script.values(()).items()}

    def _write_state(self) -> None:
        """Causes come before their effects, because the first difference is reported."""
        tensors = {**self._state.parameters(), **self._state.buffers()}
        variables, unnamed = rehearsal_values.of_script(tensors.values())
        optimizers = {f"{type(one).__name__} {i + 1}": list(one.state.values())
                      for i, one in enumerate(self._state.optimizers())}
        for kind, values in (("variable", variables), ("rate", self._rates()),
                             ("generator", _generators()), ("named", flatten(self._named)),
                             ("unnamed", unnamed), ("weight", flatten(tensors)),
                             ("optimizer", {name: rehearsal_values.unordered(each)
                                            for name, each in optimizers.items()})):
            self._write(kind, values, at_boundary=True)

    def delivered(self, batch: object) -> None:
        if not self._is_timed:
            self._write("batch", flatten({"batch": batch}))

    def _on_forward(self, _: torch.nn.Module, args: object, kwargs: Mapping[str, object]) -> None:
        if not torch.compiler.is_compiling() and torch.is_grad_enabled():
            self._write("input", flatten({"argument": args, **kwargs}))

    def averages(self, loss: float | torch.Tensor | None) -> None:
        """Before the exchange, which after a restart returns the stored sum."""
        if self._is_timed:
            return
        self._write("rate", self._rates())
        self._write("generator", _generators())
        number = loss.detach() if isinstance(loss, torch.Tensor) else loss
        self._write("loss", {} if number is None else {"loss": text_of(float(number))})
        self._write("gradient", flatten({name: parameter.grad for name, parameter
                                         in self._parameters.items()}))

    def averaged(self) -> None:
        if self._step == self._kill_step and self._site.rank == 0:
            os.kill(os.getpid(), signal.SIGKILL)

    def watch(self, loop: Iterator[int]) -> Iterator[int]:
        """What stands behind a loop must not run: it would save a half-trained model."""
        self._script.loop_begins()
        self._first_texts = self._texts_before_loop()
        try:
            yield from loop
        except GeneratorExit:
            if rehearsal_values.breaks() and (self._step or self._progress.averaged):
                try:
                    self.end()
                except BaseException:  # noqa: BLE001 (Python would ignore it, and go on)
                    traceback.print_exc()
                    exit_now(1)
            raise
        if self._step is not None:
            self.end()

    def end(self) -> None:
        """The script has no more steps."""
        self._steps.end_step()
        self._step = self._progress.step
        self._counts.clear()
        self._write("last", flatten(self._state.parameters()), at_boundary=True)
        self.halt()

    def halt(self) -> None:
        """Commits the newest seal, and waits for the stop that `viaduct rehearse` then sends."""
        self._comm.exchange("rehearse")
        if threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)       # a handler might save the model
        self._path.with_name(self._path.name + ".halted").touch()
        while True:
            time.sleep(60)


def _generators() -> dict[str, str]:
    return {name: rehearsal_values.digest(state) for name, state in generators.get().items()}
