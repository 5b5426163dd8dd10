"""Describes each update of an own loop, in a run and under plain torchrun.

Each tensor gets a sketch of its own, so that torchrun_compare.py can name the one that differs.
Once the folder of gradients is full, an update has only its settings.
"""
from __future__ import annotations

import functools
import multiprocessing
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from ... import patches
from ...common.rehearsal.files import GRADIENTS_FOLDER, append_line
from ...common.rehearsal.recorder import Gradients, Recorder, name_of
from ...common.tensors import devices, generators
from ...common.tensors.local_shards import is_distributed, local
from ...common.tensors.sketches import sketch
from .. import planned, seeds
from ..settings import rehearsal_orders
from ..state.capture import State
from ..sync.duplicate_data import tensors_in
from . import rehearsal_values
from .step_clock import StepClock
from .torchrun_compare import Update, read_run

INPUTS_MAX = 64         # in one update
LOOK_S = 0.02
COARSE = (torch.float16, torch.bfloat16)


def _whole(tensor: Any) -> Any:
    """Collective for a DTensor, whose shards are smaller under torchrun."""
    return (tensor.full_tensor() if is_distributed(tensor) else tensor).detach()


def _assign(target: Any, whole: torch.Tensor) -> None:
    whole = whole.to(target.device)
    if is_distributed(target):
        whole = type(target).from_local(whole, target.device_mesh, run_check=False).redistribute(
            placements=target.placements)
    target.copy_(whole)


class Trace(Recorder):
    """Of one rank. It writes RANK.sites or RANK.torchrun, with one JSON line for each update."""

    def __init__(self, folder: str, under_torchrun: bool) -> None:
        super().__init__()
        self._folder, self._rank = Path(folder), planned.rank()
        self.under_torchrun = under_torchrun
        self._path = self._folder / f"{self._rank}.{'torchrun' if under_torchrun else 'sites'}"
        self._gradients = Gradients(self._folder / GRADIENTS_FOLDER)
        self._models: list[torch.nn.Module] = []
        self._inputs: dict[str, str] = {}
        self._losses: list[float] = []
        self._count = self._forwards = 0
        self._coarse = False
        self._lengths: dict[str, float] = {}
        self._run: Any = None
        self._state: State | None = None

    @functools.cached_property
    def _of_run(self) -> list[Update]:
        return read_run(self._folder, int(os.environ["WORLD_SIZE"]))[self._rank]

    def joined(self, run: object, model: torch.nn.Module, state: State) -> None:
        self._run, self._state = run, state
        self.follow(model)

    def averaged(self) -> None:
        """A script without an optimizer changes its weights by itself."""
        if self._state and not self._state.optimizers():
            self.update("the model", [{"params": self._state.parameters().values()}])

    def follow(self, model: torch.nn.Module) -> None:
        """Updates count from the first model on."""
        if not any(inner is known for known in self._models for inner in model.modules()):
            self._models.append(model)
            model.register_forward_pre_hook(_on_forward, with_kwargs=True)

    def forward(self, arguments: Mapping[str, object]) -> None:
        self._forwards += 1
        first = next((each for each in tensors_in(arguments) if each.dim()), None)
        if first is not None:
            self._lengths.setdefault("the length of the first batch", float(first.size(0)))
        if len(self._inputs) < INPUTS_MAX:
            where = f"in forward pass {self._forwards}"
            self._inputs.update({f"the model's input {name} {where}": text for name, text
                                 in rehearsal_values.flatten(arguments).items()})
            states = {name: state for name, state in generators.get().items()
                      if isinstance(state, torch.Tensor)}
            self._inputs[f"PyTorch's random number generator {where}"] = rehearsal_values.digest(
                list(states.values()))

    def backward(self, loss: torch.Tensor) -> None:
        if self._models:
            self._losses.append(float(local(loss).detach().real.sum()))

    def autocasts(self) -> None:
        self._coarse = self._coarse or any(map(torch.is_autocast_enabled, ("cpu", "cuda")))

    def before_update(self, optimizer: Any) -> None:
        if self._models:
            self.update(type(optimizer).__name__, optimizer.param_groups)

    @torch.no_grad()
    def update(self, optimizer: str, groups: Sequence[Mapping[str, Any]]) -> None:
        """Collective. The gradients are final, and the weights have not changed yet."""
        trained = [each for group in groups for each in group["params"] if each.grad is not None]
        line = self._describe(optimizer, groups, trained)
        self._inputs, self._losses, self._forwards = {}, [], 0
        if self._gradients.has_room:
            line["weights"] = [sketch(_whole(each)) for each in trained]
            line["gradients"] = [sketch(_whole(each.grad)) for each in trained]
            self._gradients.count(trained)
        append_line(self._path, line)
        if self.under_torchrun and self._count + 1 >= len(self._of_run):
            self.halt()
        if self._gradients.has_room:
            self._pass_gradients(line, trained)
        self._count += 1

    def _describe(self, optimizer: str, groups: Sequence[Mapping[str, Any]],
                  trained: Sequence[torch.Tensor]) -> Update:
        run, size = self._run, dist.get_world_size() if dist.is_initialized() else 1
        names = {id(each): name for model in self._models
                 for name, each in model.named_parameters()}
        settings = {**self._lengths, "the number of backward passes": float(len(self._losses))}
        for number, group in enumerate(groups, 1):
            for key in sorted(group, key=lambda key: key != "lr"):
                values = group[key] if isinstance(group[key], tuple) else [group[key]]
                for i, value in enumerate(values):
                    if type(value) is int or isinstance(value, float) or (
                            torch.is_tensor(value) and value.numel() == 1):
                        index = f"[{i}]" if len(values) > 1 else ""
                        settings[f"{key}{index} of {optimizer}, group {number}"] = float(value)
        return {
            "step": (run.step if run else self._count) + 1, "joined": run is not None,
            "pid": os.getpid(),
            "place": [run.rank, run.world_size] if run else [self._rank, size],
            "devices": sorted({each.device.type for each in trained}),
            "coarse": self._coarse or any(each.dtype in COARSE or devices.is_gpu(each.device) or
                                          is_distributed(each) for each in trained),
            "names": [names.get(id(each), f"parameter {i} of {optimizer}")
                      for i, each in enumerate(trained, 1)],
            "shapes": [list(each.shape) for each in trained], "settings": settings,
            "inputs": self._inputs, "losses": self._losses, "weights": [], "gradients": []}

    def _pass_gradients(self, line: Update, trained: Sequence[torch.Tensor]) -> None:
        """Stores them in a run, and takes them under torchrun. Collective for DTensors."""
        of_run = self._of_run[self._count] if self.under_torchrun else line
        name = name_of([of_run["shapes"], of_run["gradients"]])
        if not self.under_torchrun:
            self._gradients.keep(name, [_whole(each.grad).cpu() for each in trained])
        elif of_run["shapes"] == line["shapes"]:
            for each, gradient in zip(trained, self._gradients.load(name)):
                _assign(each.grad, gradient)

    def loop(self, indices: Iterator[int], kind: str, count: int | None) -> Iterator[int]:
        if count is not None:
            self._lengths[f"the number of {kind}"] = float(count)
        return self._then_halt(indices) if self.under_torchrun else indices

    def _then_halt(self, loop: Iterator[int]) -> Iterator[int]:
        """What stands behind a shorter loop must not run."""
        try:
            yield from loop
        except GeneratorExit:
            if self._count and rehearsal_values.breaks():
                self.halt()
            raise
        if self._count:
            self.halt()

    def halt(self) -> NoReturn:
        """Under torchrun. A rank that ended early would break the others' last collective."""
        parent = os.getppid()
        self._path.with_suffix(".done").touch()
        while os.getppid() == parent and (
                len(list(self._folder.glob("*.done"))) < int(os.environ["WORLD_SIZE"])):
            time.sleep(LOOK_S)
        for child in multiprocessing.active_children():
            child.terminate()
        os._exit(0)


class TimeTrace(Trace):
    """Follows the same updates, and records only their time."""

    def __init__(self, folder: str, under_torchrun: bool, steps: int) -> None:
        super().__init__(folder, under_torchrun)
        self._clock = StepClock(self._path, steps)

    def forward(self, arguments: Mapping[str, object]) -> None:
        pass

    def backward(self, loss: torch.Tensor) -> None:
        pass

    def update(self, optimizer: str, groups: Sequence[Mapping[str, Any]]) -> None:
        self._count += 1
        weights = (each for group in groups for each in group["params"])
        is_over = self._clock.update(self._run.step + 1 if self._run else 0, weights)
        if is_over and self.under_torchrun:
            self.halt()


def _on_forward(_: object, given: object, options: Mapping[str, object]) -> None:
    """No method, because a script may copy or pickle its model with the hooks."""
    if not torch.compiler.is_compiling() and torch.is_grad_enabled() and (made := trace()):
        made.forward({"argument": given, **options})


@functools.cache
def trace() -> Trace | None:
    """The one of this process, if the rehearsal wants it. `import viaduct` makes the first call."""
    orders = rehearsal_orders()
    if orders.get("kernels"):       # cuBLAS reads it at its first use
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    if not orders.get("compare"):
        return None
    side = orders["compare"], bool(orders.get("torchrun"))
    made = TimeTrace(*side, orders["timed"]) if orders.get("timed") else Trace(*side)

    def backward(original: Any, loss: torch.Tensor, *given: object, **options: object) -> Any:
        if not torch.compiler.is_compiling():
            made.backward(loss)
        return original(loss, *given, **options)

    def autocast(original: Any, context: object) -> Any:
        entered = original(context)
        if not torch.compiler.is_dynamo_compiling():
            made.autocasts()
        return entered

    def prepare(original: Any, accelerator: object, *given: object, **options: object) -> Any:
        prepared = original(accelerator, *given, **options)
        for each in given:
            if isinstance(each, torch.nn.Module):
                made.follow(each)
        return prepared

    def train(original: Any, trainer: Any, *given: object, **options: object) -> NoReturn:
        trainer.args.output_dir, trainer.args.push_to_hub = orders["output"], False
        original(trainer, *given, **options)
        made.halt()

    made.listen()
    patches.wrap("torch:Tensor.backward", backward)
    patches.wrap("torch:autocast.__enter__", autocast)
    patches.wrap("accelerate.accelerator:Accelerator.prepare", prepare)
    if made.under_torchrun:
        patches.wrap("transformers.trainer:Trainer.train", train)
        seeds.seed_alike(int(os.environ["VIADUCT_SEED"]))
    return made
