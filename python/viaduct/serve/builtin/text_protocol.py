"""The requests of OpenAI's API that the built-in server takes, and the text of answers. No I/O."""
from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from .fields import RequestError, checked, number, only, optional, parse
from .tensor_protocol import MOST_SAMPLES

TEXT_REQUEST_BYTES = 4_000_000      # a tokenizer needs a hundred times the memory of its text
MOST_STOPS, STOP_CHARS = 16, 256
COMPLETION_TOKENS = 16              # OpenAI's default for /v1/completions
SHARED = ("model", "user", "max_tokens", "temperature", "top_p", "top_k", "repetition_penalty",
          "seed", "stop", "stream", "stream_options")
# Values that change nothing. Many clients always send them.
NEUTRAL = {"n": 1, "best_of": 1, "presence_penalty": 0, "frequency_penalty": 0, "logit_bias": {},
           "logprobs": False, "tools": [], "tool_choice": "none", "store": False,
           "response_format": {"type": "text"}}


@dataclass(frozen=True)
class Request:
    """prompt: a text, or the messages of a chat. sampling: arguments of `generate`."""

    prompt: str | list[dict[str, str]]
    max_tokens: int | None
    sampling: Mapping[str, Any]
    seed: int | None
    stops: Sequence[str]
    streams: bool
    streams_usage: bool
    echoes: bool
    wants_logprobs: bool


def _fields(body: bytes, model: str) -> dict[str, Any]:
    fields = parse(body)
    if optional(fields, "model", str, model) != model:
        raise RequestError(f"this server has only the model '{model}'; name that one, or none", 404)
    return fields


def _part(part: Any) -> str:
    if checked(part, dict, "each part of a content").get("type") != "text":
        raise RequestError("this server takes only text; leave out images, sounds and files")
    return checked(part.get("text"), str, "'text'")


def _message(message: Any) -> dict[str, str]:
    fields = {key: value for key, value in checked(message, dict, "each message").items()
              if value != []}       # a client may send an earlier answer back with `tool_calls: []`
    only(fields, ["role", "content", "name"])
    if type(fields.get("content")) is list:
        fields["content"] = "\n".join(map(_part, fields["content"]))
    keys = ["role", "content", *(["name"] if fields.get("name") is not None else [])]
    return {key: checked(fields.get(key), str, f"the {key} of a message") for key in keys}


def _strings(fields: Mapping[str, Any], key: str, most: int) -> list[str]:
    value = fields.get(key)
    texts = [value] if type(value) is str else optional(fields, key, list, [])
    if len(texts) > most or not all(type(text) is str and text for text in texts):
        raise RequestError(f"'{key}' must be a text, or a list of at most {most} texts; none may "
                           "be empty")
    return texts


def _sampling(fields: Mapping[str, Any]) -> dict[str, Any]:
    """What the request leaves open stays as in the model's own generation_config.json."""
    given = {"temperature": number(fields, "temperature", float, 0, 100),
             "top_p": number(fields, "top_p", float, 0, 1),
             "top_k": number(fields, "top_k", int, 0, 1 << 30),
             "repetition_penalty": number(fields, "repetition_penalty", float, 0.01, 100)}
    sampling = {key: value for key, value in given.items() if value is not None}
    if sampling.get("temperature", 1) < 1e-5:       # dividing by it would overflow
        return {"do_sample": False, **{key: sampling[key] for key in sampling.keys()
                                       & {"repetition_penalty"}}}
    return {**sampling, "do_sample": True} if sampling.keys() - {"repetition_penalty"} else sampling


def decode(body: bytes, model: str, is_chat: bool) -> Request:
    fields = {key: value for key, value in _fields(body, model).items()
              if key not in NEUTRAL or value != NEUTRAL[key] or (key == "logprobs" and not is_chat
                                                                 and value is not False)}
    only(fields, [*SHARED, *(("messages", "max_completion_tokens") if is_chat
                             else ("prompt", "echo", "logprobs"))])
    prompt = ([*map(_message, checked(fields.get("messages"), list, "'messages'"))] if is_chat
              else checked(fields.get("prompt"), str, "'prompt'"))
    if prompt == []:
        raise RequestError("'messages' must have a message")
    max_tokens = (number(fields, "max_completion_tokens", int, 1, 1 << 31)
                  or number(fields, "max_tokens", int, 1, 1 << 31)
                  or (None if is_chat else COMPLETION_TOKENS))
    stops, streams = _strings(fields, "stop", MOST_STOPS), optional(fields, "stream", bool, False)
    if any(len(stop) > STOP_CHARS for stop in stops):
        raise RequestError(f"a text in 'stop' may have at most {STOP_CHARS} characters")
    logprobs = optional(fields, "logprobs", int)
    if logprobs or (streams and logprobs is not None):
        raise RequestError("this server takes only 'logprobs': 0, and only without 'stream'")
    return Request(prompt, max_tokens, _sampling(fields),
                   number(fields, "seed", int, -(1 << 63), (1 << 63) - 1), stops, streams,
                   optional(optional(fields, "stream_options", dict, {}), "include_usage", bool,
                            False), optional(fields, "echo", bool, False), logprobs == 0)


def decode_texts(body: bytes, model: str) -> list[str]:
    """The request of vLLM's route /classify."""
    fields = _fields(body, model)
    only(fields, ["model", "user", "input"])
    texts = _strings(fields, "input", MOST_SAMPLES)
    if not texts:
        raise RequestError("the request needs 'input', with a text or a list of texts")
    return texts


def settled(text: str, stops: Sequence[str], is_final: bool) -> tuple[str, bool]:
    """The start of a growing text that may be sent, and whether a stop text has ended it.

    The next token may complete a character or a stop text, so their beginnings wait.
    """
    found = [at for stop in stops if (at := text.find(stop)) >= 0]
    if found:
        return text[:min(found)], True
    if is_final:
        return text, False
    text = text.rstrip("\ufffd")
    waiting = max((n for stop in stops for n in range(len(stop)) if text.endswith(stop[:n])),
                  default=0)
    return text[:len(text) - waiting], False
