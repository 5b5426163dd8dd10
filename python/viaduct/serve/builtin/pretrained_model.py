"""A Hugging Face folder in transformers, on the CPU, and the routes that suit its model."""
from __future__ import annotations

import asyncio
from collections.abc import Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import torch
import transformers
from aiohttp import web

from ...compress import pretrained
from ...compress.batches import forward_names
from ..errors import ServeError
from . import tensor_routes, text_protocol, text_routes
from .application import json_response, read_body
from .fields import RequestError
from .generation import Generator
from .tensor_protocol import Arrays, Signature, Slot

TOKEN_INPUTS = ("input_ids", "attention_mask", "token_type_ids", "position_ids",
                "global_attention_mask", "decoder_input_ids", "decoder_attention_mask")
# The inputs that a request may give, with their datatype and their usual number of dimensions.
INPUTS = {**dict.fromkeys(TOKEN_INPUTS, ("INT64", 2)), "bbox": ("INT64", 3),
          "pixel_values": ("FP32", 4), "pixel_mask": ("INT64", 3), "input_values": ("FP32", 2),
          "input_features": ("FP32", 3)}


def _context_tokens(model: Any, wanted: int) -> int:
    """A scaled RoPE may reach beyond max_position_embeddings."""
    config = model.config.get_text_config()
    own = getattr(config, "max_position_embeddings", None) or 0
    rope = getattr(config, "rope_parameters", None) or getattr(config, "rope_scaling", None) or {}
    scaled = (rope.get("factor") or 1) * (rope.get("original_max_position_embeddings") or own)
    return min(wanted, max(own, int(scaled))) if own > 0 else wanted


def _compute(model: Any, inputs: Arrays, context_tokens: int) -> Arrays:
    for name in inputs.keys() & {"input_ids", "decoder_input_ids"}:
        if max(inputs[name].shape[1:], default=0) > context_tokens:
            raise RequestError(f"the input has {max(inputs[name].shape[1:])} tokens, but the model "
                               f"and serve.context allow {context_tokens}")
    function: Any = pretrained.as_function(model, list(inputs))
    try:
        with torch.no_grad():
            results = function(*map(torch.from_numpy, inputs.values()))
    except (ValueError, IndexError, RuntimeError) as why:
        raise RequestError(f"the model cannot compute this input: {str(why):.600}",
                           500 if "can't allocate" in str(why) else 400) from None
    return {name: value.numpy() for name, value in zip(function.output_names, results)}


def _signature(model: Any) -> Signature:
    """Only a classifier's output is known before a request."""
    inputs = [Slot(name, INPUTS[name][0], (-1,) * INPUTS[name][1], name != model.main_input_name)
              for name in forward_names(model) if name in INPUTS]
    if all(slot.optional for slot in inputs):
        raise ServeError(f"the built-in server does not know the input {model.main_input_name} of "
                         f"{type(model).__name__}; export the model as onnx")
    classifies = type(model).__name__.endswith(("SequenceClassification", "ImageClassification"))
    outputs = [Slot("logits", "FP32", (-1, model.config.num_labels))] if classifies else []
    return Signature(inputs, outputs, is_exact=False)


def _probabilities(logits: torch.Tensor, problem: str | None) -> torch.Tensor:
    """As the pipeline of transformers chooses."""
    if problem == "regression":
        return logits
    is_independent = problem == "multi_label_classification" or len(logits) == 1
    return logits.sigmoid() if is_independent else logits.softmax(0)


def _classify_route(served: tensor_routes.TensorModel, tokenizer: Any, problem: str | None,
                    name: str, thread: Executor) -> web.RouteDef:
    """Has the form of vLLM's route, so that a client also works with the pods of `deploy`."""
    def one(index: int, text: str) -> dict[str, Any]:
        tokens = tokenizer([text], return_tensors="np", verbose=False)
        logits = served.compute({slot.name: tokens[slot.name] for slot in served.signature.inputs
                                 if slot.name in tokens})["logits"][0]
        return {"index": index, "label": served.labels[logits.argmax()], "num_classes": len(logits),
                "probs": _probabilities(torch.from_numpy(logits), problem).tolist()}

    async def classify(request: web.Request) -> web.Response:
        texts = text_protocol.decode_texts(
            await read_body(request, text_protocol.TEXT_REQUEST_BYTES), name)
        data = [await asyncio.wrap_future(thread.submit(one, *each)) for each in enumerate(texts)]
        return json_response({"object": "list", "model": name, "data": data})

    return web.post("/classify", classify)


def routes(folder: Path, name: str, version: int, threads: int, context_tokens: int,
           labels: Sequence[str]) -> list[web.RouteDef]:
    """The model computes in float32, as it did in the gate."""
    torch.set_num_threads(threads)
    thread = ThreadPoolExecutor(1, initializer=torch.set_num_threads, initargs=(threads,))
    model, tokenizer = pretrained.load(folder), None
    if model.main_input_name == "input_ids" and (folder / "tokenizer_config.json").exists():
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder, local_files_only=True,
                                                               trust_remote_code=False)
    context_tokens, table = _context_tokens(model, context_tokens), []
    if tokenizer is not None and model.can_generate():
        table = text_routes.routes(Generator(model, tokenizer, context_tokens), name, thread)
        if not model.config.is_encoder_decoder:
            return table
    own = [str(label) for _, label in sorted(model.config.id2label.items())]
    if labels and len(labels) != len(own):
        raise ServeError(f"serve.labels has {len(labels)} lines, but the model has {len(own)} "
                         "classes; write one name per line")
    signature = _signature(model)
    served = tensor_routes.TensorModel(
        "transformers", signature, lambda inputs: _compute(model, inputs, context_tokens),
        labels or (own if signature.outputs else ()))
    if tokenizer is not None and signature.outputs:
        table.append(_classify_route(served, tokenizer, model.config.problem_type, name, thread))
    return table + tensor_routes.routes(served, name, version, thread)
