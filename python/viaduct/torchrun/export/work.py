"""Gives a saved model and its samples to the pipeline of all exports."""
from __future__ import annotations

import shutil
import types
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
)

from ...compress import pretrained
from ...compress.batches import Data, Inputs, forward_names, is_indexed, values_of
from ...compress.needs import ExportError
from ...compress.onnx_file import difference
from ...compress.pipeline import MERGE_BOUND
from ...compress.progress import say
from ...compress.search import Gate
from ...compress.trial import is_too_large
from ...export import Work
from . import adapters, models
from .trained import Comparison

BATCHES, BATCH_SIZE, TOKENS = 16, 8, 128
PROBE_TOKENS = 8


class OwnText:
    """Batches that a language model draws from its own distribution.

    On these, the rise of another model's loss estimates its KL divergence from this one.
    """

    def __init__(self, model: Any, seed: int) -> None:
        self._model, self._seed = model, seed
        self._drawn: list[torch.Tensor] = []

    def __len__(self) -> int:
        return BATCHES

    def __iter__(self) -> Iterator[dict[str, torch.Tensor]]:
        for index in range(BATCHES):
            if index == len(self._drawn):
                self._drawn.append(self._draw(self._seed * BATCHES + index))
            tokens = self._drawn[index]
            yield {"input_ids": tokens, "attention_mask": torch.ones_like(tokens)}

    def _draw(self, seed: int) -> torch.Tensor:
        """Draws a batch, but not by generate(), whose settings would narrow the distribution."""
        config, generator = self._model.config, torch.Generator().manual_seed(seed % 2**63)
        starts = [getattr(config, name, None) for name in ("bos_token_id", "eos_token_id")]
        start = next((each for each in starts if isinstance(each, int)
                      and 0 <= each < len(self._model.get_input_embeddings().weight)), 0)
        tokens = torch.full((BATCH_SIZE, 1), start)
        cache: dict[str, object] = {}
        for _ in range(min(TOKENS, getattr(config, "max_position_embeddings", TOKENS)) - 1):
            with torch.no_grad():
                out = self._model(input_ids=tokens[:, -1:] if cache else tokens,
                                  attention_mask=torch.ones_like(tokens), use_cache=True, **cache)
            # Its name depends on the version of transformers.
            cache = next(({name: value} for name, value in out.items()
                          if name in ("cache", "past_key_values")), {})
            shares = out.logits[:, -1].float().softmax(-1)
            if not shares.isfinite().all():
                raise ExportError("the saved model returns NaN or infinity; train again with a "
                                  "smaller learning rate")
            tokens = torch.cat([tokens, torch.multinomial(shares, 1, generator=generator)], 1)
        return tokens


def _takes_all(loader: DataLoader[Any]) -> bool:
    """Returns whether the loader takes all samples. Another sampler may select one split."""
    return loader.batch_size is not None and type(loader.sampler) in (
        SequentialSampler, RandomSampler, DistributedSampler) and is_indexed(loader.dataset)


class _Stream(IterableDataset[Any]):
    def __init__(self, samples: Iterable[Any]) -> None:
        self._samples = samples

    def __iter__(self) -> Iterator[Any]:
        return iter(self._samples)


def training_samples(options: dict[str, Any], seed: int, batch: int | None = None) -> Data:
    """Returns samples to calibrate, and for a gate without `eval`. batch: export.recover.batch."""
    key = next(each for each in ("calibration", "train", "eval") if each in options)
    data, size, collate = options[key], 1, None
    if key == "train" and isinstance(data, DataLoader) and _takes_all(data):
        size, collate = min(data.batch_size or 1, BATCH_SIZE), data.collate_fn
        data = data.dataset
    elif key == "train" and not isinstance(data, (DataLoader, Iterator)):
        size = min(batch or BATCH_SIZE, BATCH_SIZE)     # it has samples, as for the recovery run
        data = data if is_indexed(data) else DataLoader(_Stream(data), size)
    if is_indexed(data):        # it may be sorted by class
        order = torch.randperm(len(data), generator=torch.Generator().manual_seed(seed))
        data = Subset(data, order.tolist())
    return Data(data, size, collate)


class SavedWork(Work):
    """The work on a model that has its weights already. stage.py publishes the saved files."""

    def __init__(self, request: dict[str, Any], model: torch.nn.Module,
                 options: dict[str, Any]) -> None:
        run = types.SimpleNamespace(request=request, model=model, batch_size=1, collate=None)
        super().__init__(run, options.get("eval"), options.get("metric"), options.get("inputs"),
                         None, options["tokenizer"])
        if self.eval is not None and not is_indexed(options["eval"]):
            options = {**options, "eval": self.eval}        # a generator runs once
        self._calibration = training_samples(options, request["seed"], request.get("recover_batch"))
        if next(iter(self._calibration), None) is None:
            raise ExportError("the data of export.script has no sample")
        if "use_cache" in forward_names(model):
            self.constants = {"use_cache": False}

    def load(self, path: str) -> None:
        pass

    def save_pretrained(self, name: str = "float") -> bool:
        return True

    def training_data(self, seed: int) -> Data:
        return self._calibration

    def example(self) -> Inputs:
        given = super().example()
        if any(tensor.shape[:1] != (1,) for tensor in values_of(given)):
            return given
        # The exporter takes a dimension of 1 for a constant.
        doubled = [torch.cat([tensor, tensor]) for tensor in values_of(given)]
        return dict(zip(given, doubled)) if isinstance(given, dict) else tuple(doubled)


def _probe(model: Any) -> dict[str, torch.Tensor] | None:
    """Returns random inputs for a model of transformers that reads only tokens, or only images."""
    config, generator = model.config, torch.Generator().manual_seed(0)
    if model.main_input_name == "input_ids" and hasattr(config, "vocab_size"):
        tokens = torch.randint(config.vocab_size, (1, PROBE_TOKENS), generator=generator)
        end = getattr(config, "eos_token_id", None)
        if isinstance(end, int) and end < config.vocab_size:
            tokens[0, -1] = end     # BART classifies there
        return {"input_ids": tokens, "attention_mask": torch.ones_like(tokens),
                **({"decoder_input_ids": tokens} if config.is_encoder_decoder else {})}
    if model.main_input_name == "pixel_values" and hasattr(config, "num_channels"):
        size = getattr(config, "image_size", 224)
        return {"pixel_values": torch.randn(1, config.num_channels, *(
            [size] * 2 if isinstance(size, int) else size), generator=generator)}
    return None


def _merge(model: torch.nn.Module, inner: Any) -> bool:
    """Returns whether the model of transformers now computes what the whole did."""
    if getattr(getattr(model, "active_peft_config", None), "is_prompt_learning", False):
        raise ExportError("a learned prompt cannot be merged into the weights. Export without: "
                          "export.to=[safetensors]")
    if (inputs := _probe(inner)) is None:
        return pretrained.merge_adapters(model)
    with torch.no_grad():
        before = model.float()(**inputs)[0]
        if not pretrained.merge_adapters(model):
            return False
        gap = difference((inner(**inputs)[0],), (before,))
    if gap > MERGE_BOUND:
        raise ExportError(f"merging the adapters changes the model's output by {gap:.1e} of its "
                          "largest value. Export without: export.to=[safetensors]")
    return True


def _unjudged(request: dict[str, Any], model: torch.nn.Module, tokenizer: Any) -> list[Any]:
    """Exports without samples, which allows only a folder with the same weights."""
    if not request["formats"]:
        return []
    inner, folder = pretrained.find(model), Path(request["dir"], "huggingface")
    dtype = getattr(inner, "dtype", torch.float32)
    is_whole = inner is model or (inner is not None and hasattr(model, "peft_config")
                                  and _merge(model, inner))
    if request["formats"] != ["huggingface"] or not is_whole:
        raise ExportError(f"the export needs samples for a {type(model).__name__}. Write a file "
                          'whose function export() returns {"eval": DATA}, and add '
                          "export.script=FILE.py to `viaduct run` or `viaduct export RUN`")
    pretrained.save(inner, tokenizer, dtype, folder)
    pretrained.load(folder, "auto")     # as a server must
    return [{**Gate(0, 0, 0).judge(folder, "huggingface", "float", None, None), "published": True}]


def _writes_text(model: torch.nn.Module) -> bool:
    return hasattr(model, "save_pretrained") and type(
        pretrained.find(model)).__name__.endswith(("LMHeadModel", "ForCausalLM"))


def trial(request: dict[str, Any], options: dict[str, Any]) -> dict[str, Any]:
    """Tries the export on export.script's model, before weights or a tokenizer are saved."""
    model = options["model"].cpu().eval()
    if "tokenizer" not in options and _writes_text(model):
        request["formats"] = ["huggingface" if each == "gguf" else each
                              for each in request["formats"]]
    if options.keys() & {"eval", "train"}:
        return SavedWork(request, model, {"tokenizer": None, **options}).run_all()
    if not _writes_text(model) and not is_too_large(model, request):
        _unjudged(request, model, None)
    return {}


def copy_processors(saved: Path, into: Path) -> None:
    for path in saved.glob("*processor_config.json") if into.is_dir() else ():
        shutil.copyfile(path, into / path.name)


def export(request: dict[str, Any], options: dict[str, Any], kind: str, weights: Path,
           plain: dict[str, Any], comparison: Comparison | None = None) -> dict[str, Any]:
    """Loads and exports the model, and returns the answer. plain: that for the saved files."""
    model = models.load(kind, weights, options.get("model"), comparison).cpu().eval()
    if "tokenizer" not in options:
        options["tokenizer"] = models.tokenizer_of(weights.parent)
    if options.keys() & {"eval", "train"}:
        answer = SavedWork(request, model, options).run_all()
    elif _writes_text(model):
        say("without samples from export.script, the gate uses text that the saved model writes")
        texts = {"eval": OwnText(pretrained.find(model), request["seed"]),
                 "calibration": OwnText(pretrained.find(model), request["seed"] + 1)}
        answer = SavedWork(request, model, {**texts, **options}).run_all()
        # These samples say nothing about the training, and would be unfair to a later version.
        answer.update(eval=None, trained=None, evaluation=None, on_generated_text=True)
    else:
        answer = {"models": plain["models"] + _unjudged(request, model, options["tokenizer"])}
    copy_processors(weights.parent, Path(request["dir"], "huggingface"))
    return {**answer, "base_model": adapters.base_name(weights.parent)}
