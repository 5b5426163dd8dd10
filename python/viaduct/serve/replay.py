"""Sends a stored evaluation to a running server, and scores the answers.

A language model gets text, so a wrong tokenizer shows. llama.cpp reports probabilities of generated
tokens only. So the replay forces each token with a bias, and reads its probability from before the
bias.
"""
from __future__ import annotations

import json
import math
import time
from array import array
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from . import servers
from .errors import ServeError
from .samples import DAMAGE, Sample, pieces, samples
from .versions import Version
from .web import Client

SAMPLES = 256
PIECES = 16
PROBE_PART = 1 / 64             # enough to show that a server answers
OUTPUT_ELEMENTS = 20_000_000    # ends a replay early: Python scans each logit
HEADER_LENGTH = "Inference-Header-Content-Length"
IGNORED = -100
CERTAIN = 1000.0                # a bias that makes llama.cpp choose a token
WORST_LOGPROB = -100.0
SPARE_TOKENS = 4                # for the answer, and for those that a tokenizer adds


@dataclass
class Replay:
    """values: per sample or piece of text, higher is better. metric "": nothing is scored.

    For perplexity a value is the log probability of a whole piece, so tokenizers may differ.
    """

    metric: str = ""
    values: list[float] = field(default_factory=list)
    tokens: int = 0
    latencies_ms: list[float] = field(default_factory=list)

    @property
    def score(self) -> float | None:
        if not self.values:
            return None
        if self.metric == "perplexity":
            return math.exp(-sum(self.values) / max(self.tokens, 1))
        return sum(self.values) / len(self.values)


# ---- tensors ----
def share_right(logits: Sequence[float], shape: Sequence[int], sample: Sample) -> float | None:
    """None: the output is no list of class scores per target."""
    targets, classes = sample.targets, shape[-1]
    if targets is None or len(shape) < 2 or len(logits) != classes * len(targets):
        return None
    length = shape[-2]
    pairs = [(at, targets[at + sample.shifted]) for at in range(len(targets))
             if not (sample.shifted and at % length == length - 1)]
    right = []
    for at, target in pairs:
        if target != IGNORED:
            row = logits[at * classes:(at + 1) * classes]
            right.append(row.index(max(row)) == target)
    return sum(right) / len(right) if right else None


def _infer_request(sample: Sample, metadata: dict[str, Any]) -> tuple[bytes, int]:
    """Triton's binary format: a JSON header, then the tensors."""
    inputs, data, given = [], b"", sample.inputs
    names = [wanted["name"] for wanted in metadata["inputs"]]
    if metadata.get("platform") == "transformers" and names[0] not in given:
        given = dict(zip(names, given.values()))        # a wrapper has named them, as in the gate
    for wanted in metadata["inputs"]:       # the graph has no input that it does not use
        if wanted.get("optional") and wanted["name"] not in given:
            continue
        tensor = given[wanted["name"]]
        # Triton gives a scalar per sample a dimension of its own.
        shape = [*tensor.shape, *[1] * (len(wanted["shape"]) - len(tensor.shape))]
        inputs.append({"name": wanted["name"], "datatype": tensor.datatype, "shape": shape,
                       "parameters": {"binary_data_size": len(tensor.data)}})
        data += tensor.data
    outputs = [{"name": output["name"], "parameters": {"binary_data": True}}
               for output in metadata["outputs"][:1]]
    header = json.dumps({"inputs": inputs, **({"outputs": outputs} if outputs else {
        "parameters": {"binary_data_output": True}})}).encode()
    return header + data, len(header)


def _tensors(client: Client, model: str, evaluation: Path | None, part: float) -> Replay:
    metadata, result, elements = client.json(f"/v2/models/{model}"), Replay(), 0
    if not evaluation:
        return result
    whole = any(tensor["shape"][:1] != [-1] for tensor in metadata["inputs"])
    for sample in samples(evaluation, math.ceil(part * SAMPLES), whole):
        body, header_bytes = _infer_request(sample, metadata)
        start = time.perf_counter()
        data, headers = client.request(f"/v2/models/{model}/infer", body,
                                       {HEADER_LENGTH: str(header_bytes)})
        result.latencies_ms.append(1e3 * (time.perf_counter() - start))
        length = int(headers[HEADER_LENGTH])
        output = json.loads(data[:length])["outputs"][0]
        if output["datatype"] == "FP32":
            logits = array("f", data[length:length + output["parameters"]["binary_data_size"]])
            if any(map(math.isnan, logits)):
                raise ServeError("the model returned NaN")
            value = share_right(logits, output["shape"], sample)
            if value is not None:
                result.metric = "accuracy"
                result.values.append(value)
        elements += math.prod(output["shape"])
        if elements > part * OUTPUT_ELEMENTS:
            break
    return result


# ---- language models ----
def _logprob(value: float | None) -> float:
    """JSON has null for NaN and for minus infinity."""
    return WORST_LOGPROB if value is None or math.isnan(value) else max(value, WORST_LOGPROB)


def _llama_piece(client: Client, model: str, text: str, latencies_ms: list[float]) -> list[float]:
    """llama.cpp reports probabilities of generated tokens only. So it must generate each token."""
    tokens = client.json("/tokenize", {"model": model, "content": text, "add_special": True,
                                       "parse_special": False, "with_pieces": True})["tokens"]
    ids, logprobs = [token["id"] for token in tokens], []
    for at in range(1, len(ids)):
        if not isinstance(tokens[at]["piece"], str) or not tokens[at]["piece"]:
            continue        # a part of a character gets no probability
        start = time.perf_counter()
        answer = client.json("/completion", {
            "prompt": ids[:at], "n_predict": 1, "n_probs": 1, "temperature": 0,
            "logit_bias": [[ids[at], CERTAIN]], "cache_prompt": True})
        latencies_ms.append(1e3 * (time.perf_counter() - start))
        chosen = answer["completion_probabilities"][0]
        logprobs.append(_logprob(chosen["logprob"] if chosen["id"] == ids[at] else None))
    return logprobs


def _openai_piece(client: Client, model: str, text: str, latencies_ms: list[float]) -> list[float]:
    """A token has at least one byte, so the cut text fits even the context of a tiny model."""
    context_tokens = client.json("/v1/models")["data"][0]["max_model_len"]
    text = text.encode()[:context_tokens - SPARE_TOKENS].decode(errors="ignore")
    start = time.perf_counter()
    answer = client.json("/v1/completions", {"model": model, "prompt": text, "max_tokens": 1,
                                             "echo": True, "logprobs": 0, "temperature": 0})
    latencies_ms.append(1e3 * (time.perf_counter() - start))
    return list(map(_logprob, answer["choices"][0]["logprobs"]["token_logprobs"][1:-1]))


def _language(client: Client, version: Version, evaluation: Path | None, part: float) -> Replay:
    ask = _llama_piece if servers.server_of(version) is servers.LLAMA else _openai_piece
    texts = pieces(evaluation, math.ceil(part * PIECES)) if evaluation else []
    result = Replay("perplexity" if texts else "")
    for text in texts:
        logprobs = ask(client, version.model, text, result.latencies_ms)
        result.values.append(sum(logprobs))
        result.tokens += len(logprobs)
    if not texts:
        ask(client, version.model, "Is the server ready?", result.latencies_ms)
    return result


def replay(client: Client, version: Version, evaluation: Path | None, part: float = 1) -> Replay:
    """One request at a time. The first request that fails raises ServeError."""
    try:
        # Only its server knows whether the model of a Hugging Face folder writes text.
        if version.format == "onnx" or (version.format == "huggingface"
                                        and client.answers(f"/v2/models/{version.model}")):
            return _tensors(client, version.model, evaluation, part)
        return _language(client, version, evaluation, part)
    except DAMAGE as why:
        raise ServeError("an answer of the server does not fit the evaluation "
                         f"({type(why).__name__}: {why})") from None
