"""Text from a model of transformers. One thread calls it: some models change while they run."""
from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import jinja2
import torch
import transformers

from .fields import RequestError
from .text_protocol import Request, settled

LEAD_TOKENS = 8     # of a prompt; they decide whether the first new token begins with a blank


@dataclass(frozen=True)
class Result:
    prompt_tokens: int
    new_tokens: int
    finish_reason: str
    logprobs: dict[str, Any] | None


class _Text:
    """Turns the growing list of new tokens into pieces of text."""

    def __init__(self, tokenizer: Any, lead: Sequence[int], stops: Sequence[str],
                 send: Callable[[str], None]) -> None:
        self._tokenizer, self._stops, self._send = tokenizer, stops, send
        self._lead = [] if "\ufffd" in self._decode(lead) else list(lead)
        self._lead_chars, self._sent = len(self._decode(self._lead)), ""

    def _decode(self, ids: Sequence[int]) -> str:
        return self._tokenizer.decode(ids, skip_special_tokens=True,
                                      clean_up_tokenization_spaces=False)

    def grow(self, ids: Sequence[int], is_final: bool) -> bool:
        """Returns whether a stop text has appeared."""
        text, has_stopped = settled(self._decode([*self._lead, *ids])[self._lead_chars:],
                                    self._stops, is_final)
        if len(text) > len(self._sent):
            self._send(text[len(self._sent):])
            self._sent = text
        return has_stopped


class Generator:
    def __init__(self, model: Any, tokenizer: Any, context_tokens: int) -> None:
        self._model, self._tokenizer, self.context_tokens = model, tokenizer, context_tokens
        own = model.generation_config.eos_token_id
        ends = [*(own if isinstance(own, list) else [own]), tokenizer.eos_token_id]
        self._ends = [token for token in dict.fromkeys(ends) if token is not None]

    def _encode(self, prompt: str | list[dict[str, str]]) -> list[int]:
        if isinstance(prompt, str):
            return self._tokenizer(prompt, verbose=False)["input_ids"]
        if not self._tokenizer.chat_template:
            raise RequestError("the model's tokenizer has no chat template; send a 'prompt' to "
                               "/v1/completions")
        try:
            text = self._tokenizer.apply_chat_template(prompt, add_generation_prompt=True,
                                                       tokenize=False)
        except jinja2.TemplateError as why:
            raise RequestError(f"the model's chat template refuses the messages: {why}") from None
        return self._tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"]

    def _logprobs(self, ids: list[int], first: int) -> dict[str, Any]:
        """Of the tokens from `first` on, before any temperature. The text's first has none."""
        logits = self._model(input_ids=torch.tensor([ids]), use_cache=False).logits[0]
        values = [None, *(float(row[token] - row.logsumexp(0))
                          for row, token in zip(logits, ids[1:]))]
        return {"tokens": [self._tokenizer.decode([token]) for token in ids[first:]],
                "token_logprobs": values[first:]}

    @torch.no_grad()
    def answer(self, request: Request, send: Callable[[str], None],
               abandoned: threading.Event) -> Result:
        """Calls `send` with each piece of the text, and raises RequestError only before that."""
        prompt, own = self._encode(request.prompt), self._model.generation_config
        has_encoder = self._model.config.is_encoder_decoder
        if not 0 < len(prompt) < self.context_tokens:
            raise RequestError(f"the prompt has {len(prompt)} tokens, but must have 1 to "
                               f"{self.context_tokens - 1}; the model and serve.context limit it")
        if has_encoder and request.wants_logprobs:
            raise RequestError("a model with an encoder has no 'logprobs'; leave them out")
        start = 1 if has_encoder else len(prompt)       # of the new tokens in the output
        room = self.context_tokens - start
        most = min(request.max_tokens or own.max_new_tokens or room, room)
        continues = isinstance(request.prompt, str) and not has_encoder
        text = _Text(self._tokenizer, prompt[-LEAD_TOKENS:] if continues else [], request.stops,
                     send)

        def shown(row: torch.Tensor) -> list[int]:
            new = row[start:].tolist()
            return new[:next((at for at, token in enumerate(new) if token in self._ends), None)]

        def is_over(rows: torch.Tensor, *_: Any, **__: Any) -> torch.Tensor:
            is_certain = (own.num_beams or 1) == 1      # a beam may still lose
            return torch.full([len(rows)], abandoned.is_set() or (
                is_certain and text.grow(shown(rows[0]), False)))

        if request.echoes and isinstance(request.prompt, str):
            send(request.prompt)
        torch.seed() if request.seed is None else torch.manual_seed(request.seed)
        ids = torch.tensor([prompt])
        row = self._model.generate(
            input_ids=ids, attention_mask=torch.ones_like(ids), max_new_tokens=most,
            eos_token_id=self._ends or None, num_return_sequences=1, return_dict_in_generate=False,
            stopping_criteria=transformers.StoppingCriteriaList([is_over]),
            tokenizer=self._tokenizer, **request.sampling)[0]
        has_ended = text.grow(shown(row), True) or len(shown(row)) < most
        logprobs = (self._logprobs(row.tolist(), 0 if request.echoes else start)
                    if request.wants_logprobs else None)
        return Result(len(prompt), len(row) - start, "stop" if has_ended else "length", logprobs)
