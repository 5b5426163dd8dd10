"""The routes below /v1, for a model that writes text."""
from __future__ import annotations

import asyncio
import secrets
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor
from typing import Any

import orjson
import prometheus_client
from aiohttp import web

from . import text_protocol
from .application import json_response, read_body
from .generation import Generator, Result
from .text_protocol import TEXT_REQUEST_BYTES, Request

TOKENS = prometheus_client.Counter("viaduct_generated_tokens", "Tokens that the model has written.")
NextPiece = Callable[[], Awaitable["str | None"]]       # None follows the last one


def _usage(result: Result) -> dict[str, int]:
    return {"prompt_tokens": result.prompt_tokens, "completion_tokens": result.new_tokens,
            "total_tokens": result.prompt_tokens + result.new_tokens}


class _Answer:
    """The answer to one request, as one object or as events."""

    def __init__(self, model: str, asked: Request, next_piece: NextPiece,
                 result: Awaitable[Result]) -> None:
        self._asked, self._next_piece, self._result = asked, next_piece, result
        self._is_chat = not isinstance(asked.prompt, str)
        kind = "chat.completion.chunk" if asked.streams else "chat.completion"
        self._head = {"id": f"cmpl-{secrets.token_hex(12)}", "created": int(time.time()),
                      "object": kind if self._is_chat else "text_completion", "model": model}

    def _with(self, text: str, result: Result | None, is_first: bool) -> dict[str, Any]:
        message = {**({"role": "assistant"} if is_first else {}), "content": text}
        content: dict[str, Any] = ({"delta" if self._asked.streams else "message": message}
                                   if self._is_chat else {"text": text})
        return {**self._head, "choices": [{
            "index": 0, **content, "logprobs": result and result.logprobs,
            "finish_reason": result and result.finish_reason}]}

    async def whole(self) -> web.Response:
        pieces = []
        while (piece := await self._next_piece()) is not None:
            pieces.append(piece)
        result = await self._result
        return json_response({**self._with("".join(pieces), result, True), "usage": _usage(result)})

    async def events(self, request: web.Request) -> web.StreamResponse:
        """The status waits for the first piece, so that a refusal can still set it."""
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream",
                                               "Cache-Control": "no-cache"})

        async def send(value: dict[str, Any]) -> None:
            await response.prepare(request)
            await response.write(b"data: " + orjson.dumps(value) + b"\n\n")

        while (piece := await self._next_piece()) is not None:
            await send(self._with(piece, None, not response.prepared))
        result = await self._result
        await send(self._with("", result, not response.prepared))
        if self._asked.streams_usage:
            await send({**self._head, "choices": [], "usage": _usage(result)})
        await response.write_eof(b"data: [DONE]\n\n")
        return response


def routes(generator: Generator, name: str, thread: Executor) -> list[web.RouteDef]:
    started = int(time.time())

    async def models(_: web.Request) -> web.Response:
        return json_response({"object": "list", "data": [{
            "id": name, "object": "model", "created": started, "owned_by": "viaduct",
            "max_model_len": generator.context_tokens}]})

    async def complete(request: web.Request) -> web.StreamResponse:
        asked = text_protocol.decode(await read_body(request, TEXT_REQUEST_BYTES), name,
                                     is_chat=request.path == "/v1/chat/completions")
        loop, abandoned = asyncio.get_running_loop(), threading.Event()
        pieces: asyncio.Queue[str | None] = asyncio.Queue()

        def send(piece: str | None) -> None:
            loop.call_soon_threadsafe(pieces.put_nowait, piece)

        def generate() -> Result:
            try:
                result = generator.answer(asked, send, abandoned)
                TOKENS.inc(result.new_tokens)
                return result
            finally:
                send(None)

        result = asyncio.wrap_future(thread.submit(generate))
        answer = _Answer(name, asked, pieces.get, result)
        try:
            return await (answer.events(request) if asked.streams else answer.whole())
        finally:        # nobody waits for the rest if the client has left
            result.cancel()
            abandoned.set()

    return [web.get("/v1/models", models), web.post("/v1/chat/completions", complete),
            web.post("/v1/completions", complete)]
