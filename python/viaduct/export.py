"""Exports the model of a script, or the one that an unchanged program has saved.

The stage (export/script.c) says in a JSON file what it wants, publishes the files and writes the
report. loop/phases/export.py and torchrun/export/ bring the model and its data, and compress/ makes
the files and judges them.
"""
from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping
from typing import Any, Optional

import torch

from .common.tensors.local_shards import make_plain, unwrap
from .compress.batches import Data, Inputs, Outputs, default_inputs, to_cpu, values_of
from .compress.needs import ExportError, without_nan
from .compress.pipeline import Pipeline
from .compress.tensor_file import load_file
from .compress.trial import Trial, is_too_large


def load_checkpoint(model: torch.nn.Module, path: str) -> None:
    """Puts the tensors of a file into the model's parameters and buffers, by name."""
    tensors = load_file(path)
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
        """Gives the model the weights of one of the stage's files, unless it has them."""
        load_checkpoint(self.model, path)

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
                "run.export(inputs=lambda batch: (batch[0].flatten(1),))") from e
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
