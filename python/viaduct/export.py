"""What comes after training, for the model of a script: its last run, for the export.

After the last checkpoint `viaduct export` starts the script once more, with VIADUCT_PHASE=export.
`viaduct.join` then loads the checkpoint into the model, the loader yields nothing, and
`run.leave(eval=...)` writes the files that the spec's `export` section asks for. The script ends
there: what stands behind `leave` does not run a second time.

The stage (export/script.c) says in a JSON file what it wants, publishes the files and writes the
report; this module gets the model and its data from the script, and compress/ makes the files
and judges them.
"""
from __future__ import annotations

import json
import math
import os
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Optional

import torch

from . import frozen, parallel
from .common.tensors.local_shards import make_plain, unwrap
from .compress.batches import Batch, Data, Inputs, Outputs, default_inputs, to_cpu, values_of
from .compress.needs import ExportError, without_nan
from .compress.pipeline import Pipeline
from .compress.tensor_file import load_file
from .compress.trial import Trial, is_too_large
from .errors import describe
from .optimizer import unwrap as unwrap_optimizer
from .parts import steps_of_pass

# Released scripts may import these from here.
from .compress.batches import TARGETS, FirstBatches, forward_names, target_of
from .compress.needs import PACKAGES, check_packages
from .compress.onnx_file import (BOUND, TRITON, Session, cause_of, difference,
                                 latency_ms, shorter, signature, write_onnx)
from .compress.tensor_file import DTYPES
from .export_released import (CALIBRATIONS, IGNORED, JUDGED, PRODUCTS, RESAMPLES,
                              Scores, classify, decide, evaluate, quantize, ways_to_quantize)

__all__ = ["BOUND", "Batch", "CALIBRATIONS", "DTYPES", "Data", "Export", "ExportError",
           "FirstBatches", "IGNORED", "Inputs", "JUDGED", "NoBatches", "Outputs", "PACKAGES",
           "PRODUCTS", "RESAMPLES", "Scores", "Session", "TARGETS", "TRITON", "cause_of",
           "check_packages", "classify", "decide", "default_inputs", "difference", "evaluate",
           "forward_names", "join", "latency_ms", "load_checkpoint", "load_file", "quantize",
           "shorter", "signature", "target_of", "to_cpu", "values_of", "ways_to_quantize",
           "write_onnx"]


def load_checkpoint(model: torch.nn.Module, path: str, ignored: Iterable[str] = ()) -> None:
    """Puts the tensors of a file into the model's parameters and buffers, by name.

    ignored: names that the run did not hold; the script has loaded these tensors itself.
    """
    tensors, now = load_file(path), model.state_dict()
    tensors.update({name: now[name] for name in ignored if name in now})
    try:
        model.load_state_dict(tensors, strict=True)
    except RuntimeError as e:
        raise ExportError(f"the model is not the one that was trained: {e}") from None


# ---- the script's last run ----
def read_request() -> dict[str, Any]:
    """What the stage wants."""
    path = os.environ.get("VIADUCT_EXPORT_REQUEST", "")
    if not path:
        raise ExportError("VIADUCT_PHASE is export, and VIADUCT_EXPORT_REQUEST is not set: "
                          "`viaduct export RUN` starts a script for the export")
    with open(path, encoding="utf-8") as f:
        return json.load(f)


def write_answer(request: dict[str, Any], answer: dict[str, Any]) -> None:
    """For the stage."""
    if "error" in answer:        # the run reports only the last line of the stage's output
        answer = {"error": " ".join(answer["error"].split())}
    with open(request["answer"], "w", encoding="utf-8") as f:
        json.dump(without_nan(answer), f)


class NoBatches:
    """The loader of a run that is over. len(): steps of a pass, for schedules."""

    def __init__(self, steps: int, dataset: Any = None):
        self.steps, self.dataset = steps, dataset

    def __len__(self) -> int:
        return self.steps

    def __iter__(self) -> Iterator[Batch]:
        return iter(())


class Export:
    """What `viaduct.join` returns when the script runs for the export. It has the interface of a
    run; the loader yields nothing."""

    site, rank, finished = "", 0, True
    loss = grad_norm = math.nan

    def __init__(self, model: torch.nn.Module, samples: int, request: dict[str, Any],
                 ignored: frozenset[str] = frozenset()):
        """ignored: names of parameters that the run did not hold."""
        self.model, self.samples, self.request = model, samples, request
        self.ignored = ignored
        self.steps_of_pass = steps_of_pass(samples, request["batch"])
        self.step = self.steps = int(request["step"])
        self.data: Any = None
        self.batch_size, self.collate = 1, None
        sys.excepthook = self._died

    # -- as a run has them --
    @property
    def mesh(self) -> Any:
        return parallel.mesh()

    def loader(self, dataset: Any, batch_size: int = 1, collate_fn: Optional[Callable] = None,
               **_: Any) -> "NoBatches":
        """Yields nothing, and remembers the training data: int8 is calibrated on it."""
        if isinstance(dataset, torch.utils.data.DataLoader):
            collate_fn = collate_fn or dataset.collate_fn
            batch_size, dataset = dataset.batch_size or 1, dataset.dataset
        if self.data is None:
            self.data, self.batch_size, self.collate = dataset, batch_size, collate_fn
        return NoBatches(self.steps_of_pass, dataset)

    def epochs(self) -> Iterator[int]:
        """Yields nothing."""
        return iter(())

    def log(self, **_: float) -> None:
        """Does nothing."""

    def seed_turn(self) -> None:
        """Does nothing."""

    def weight(self, _: float) -> None:
        """Does nothing."""

    def clip_grad_norm_(self, _: float) -> torch.Tensor:
        """Does nothing."""
        return torch.zeros(())

    def leave(self, **how: Any) -> None:
        """Writes the files and ends the script; see `export`."""
        self.export(**how)

    def export(self, eval: Any = None, metric: Optional[Callable] = None,
               inputs: Optional[Callable[[Batch], Inputs]] = None,
               module: Optional[torch.nn.Module] = None, tokenizer: Any = None) -> None:
        """Writes what the spec's `export` section asks for, and ends the script.

        eval: a Dataset, or what yields batches: the model is measured on it, and the gate of a
            quantized model is decided on it.
        metric: (output, batch) -> [B] scores, higher is better. Default: classification.
        inputs: batch -> tuple or dict of what the model is called with. Default: (x, ..., y) -> x.
        module: goes into the ONNX file instead of the model that trained. It is a plain copy when
            the model's own code needs DTensors, or wraps the model with more steps.
        tokenizer: of a Hugging Face model; saved beside it.
        """
        try:
            answer = Work(self, eval, metric, inputs, module, tokenizer).run_all()
        except ExportError as e:
            answer = {"error": str(e)}
        except Exception as e:       # a bug of ours or in the script's functions: the log has it
            traceback.print_exc()
            answer = {"error": f"{type(e).__name__}: {e}"}
        self._answer(answer)
        raise SystemExit(1 if "error" in answer else 0)

    # -- for the stage --
    def _answer(self, answer: dict[str, Any]) -> None:
        write_answer(self.request, answer)

    def _died(self, kind: type, value: BaseException, trace: Any) -> None:
        traceback.print_exception(kind, value, trace)
        self._answer({"error": f"{describe(kind, value, trace)}. The script ran once more for the "
                      "export, where the loader yields nothing: what stands between the loop and "
                      "run.leave() must not need the loop's variables"})


class Work:
    """One export: its steps, and what they hand to each other."""

    def __init__(self, run: Any, eval_data: Any, metric: Optional[Callable],
                 inputs: Optional[Callable], module: Optional[torch.nn.Module], tokenizer: Any):
        self.run, self.request = run, run.request
        self.metric, self.tokenizer = metric, tokenizer
        self.trained = unwrap(run.model)
        make_plain(self.trained)
        self.model = self.trained if module is None else module
        self.eval = None if eval_data is None else Data(eval_data, run.batch_size, run.collate)
        self.offer: Any = None      # see compress/offered.py
        self.inputs = inputs or (lambda batch: default_inputs(self.model, batch))
        self.constants: Mapping[str, Any] = {}      # further arguments of the model

    # -- the model --
    def load(self, path: str) -> None:
        """The tensors go into the module that is exported if it is a copy of the trained one."""
        names = set(load_file(path)) | self.run.ignored
        copy = names == set(self.model.state_dict())
        load_checkpoint(self.model if copy else self.trained, path, self.run.ignored)

    def call(self, *tensors: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """The model in PyTorch."""
        with torch.no_grad():
            return self.outputs(*tensors)

    def folder(self, name: str) -> str:
        """A folder of the attempt; the stage publishes it."""
        path = os.path.join(self.request["dir"], name)
        os.makedirs(path, exist_ok=True)
        return path

    def training_data(self, seed: int) -> Data:
        """Batches of training samples in an order drawn by the seed; of an iterable data set as
        they come."""
        data = self.run.data
        if data is None:
            raise ExportError("the export needs samples of the training data, but the script never "
                              "called run.loader(data, ...)")
        if hasattr(data, "__getitem__") and hasattr(data, "__len__"):
            order = torch.randperm(len(data), generator=torch.Generator().manual_seed(seed))
            data = torch.utils.data.Subset(data, order.tolist())
        return Data(data, max(2, min(self.run.batch_size, 32)), self.run.collate)

    def example(self) -> Inputs:
        """What the model is called with for one batch of the training data."""
        return self.inputs(to_cpu(next(iter(self.training_data(self.request["seed"])))))

    def wrap(self, given: Inputs) -> tuple[torch.Tensor, ...]:
        """Finds out how the model is called and what it returns; gives an example of its inputs."""
        example = values_of(given)
        self.outputs = Outputs(self.model, given, self.constants)
        try:
            self.call(*example)
        except Exception as e:       # whatever a model raises for inputs that are not its own
            raise ExportError(
                f"the model cannot be called with {self.outputs.input_names} of a batch of the "
                f"training data ({type(e).__name__}: {e}). Say how your loop calls it: "
                "run.leave(inputs=lambda batch: (batch[0].flatten(1),))") from e
        return example

    # -- the steps --
    def run_all(self) -> dict[str, Any]:
        """Writes everything; returns the answer that export/answer.c reads."""
        if self.request.get("trial") and is_too_large(self.trained, self.request):
            return Trial(self).glance()
        self.trained.cpu().zero_grad(set_to_none=True)
        self.model.cpu().eval()
        return (Trial if self.request.get("trial") else Pipeline)(self).run()

    def save_pretrained(self, name: str = "float") -> bool:
        """Makes it a folder for from_pretrained, if this is a model of transformers."""
        if not hasattr(self.model, "save_pretrained"):
            return False
        folder = self.folder(name)
        self.model.save_pretrained(folder, max_shard_size="1000GB")   # one file
        if self.tokenizer is not None:
            self.tokenizer.save_pretrained(folder)
        return os.path.exists(os.path.join(folder, "model.safetensors"))


def join(model: torch.nn.Module, optimizer: Any = None, samples: int = 0,
         ignore_frozen_params: bool = False, **_: Any) -> Export:
    """`viaduct.join` of the export phase."""
    request = read_request()
    ignored: frozenset[str] = frozenset()
    if ignore_frozen_params:
        groups = unwrap_optimizer(optimizer).param_groups
        tensors = {id(p) for _, p in frozen.find(unwrap(model), groups)}
        ignored = frozenset(name for name, t in unwrap(model).state_dict(keep_vars=True).items()
                            if id(t) in tensors)
    return Export(model, samples, request, ignored)
