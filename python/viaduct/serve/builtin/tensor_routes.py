"""The routes below /v2, for any model that maps tensors to tensors."""
from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass

from aiohttp import web

from ..replay import HEADER_LENGTH
from ..routes import REQUEST_BYTES
from . import tensor_protocol
from .application import healthy, json_response, read_body
from .tensor_protocol import Arrays, Signature


@dataclass(frozen=True)
class TensorModel:
    platform: str
    signature: Signature
    compute: Callable[[Arrays], Arrays]
    labels: Sequence[str]


def routes(model: TensorModel, name: str, version: int, threads: Executor) -> list[web.RouteDef]:
    head = {"model_name": name, "model_version": str(version)}

    async def about_server(_: web.Request) -> web.Response:
        return json_response({"name": "viaduct", "version": "1",
                              "extensions": ["binary_tensor_data", "classification"]})

    async def about_model(_: web.Request) -> web.Response:
        return json_response({"name": name, "versions": [str(version)], "platform": model.platform,
                              **model.signature.described()})

    async def infer(request: web.Request) -> web.Response:
        asked = tensor_protocol.decode(await read_body(request, REQUEST_BYTES),
                                       request.headers.get(HEADER_LENGTH), model.signature)
        results = await asyncio.wrap_future(threads.submit(model.compute, asked.inputs))
        body, json_bytes = tensor_protocol.encode(asked, results, model.signature, head,
                                                  model.labels)
        if json_bytes is None:
            return web.Response(body=body, content_type="application/json")
        return web.Response(body=body, headers={HEADER_LENGTH: str(json_bytes)})

    table = [web.get("/v2", about_server), web.get("/v2/health/live", healthy),
             web.get("/v2/health/ready", healthy)]
    for path in f"/v2/models/{name}", f"/v2/models/{name}/versions/{version}":
        table += [web.get(path, about_model), web.get(f"{path}/ready", healthy),
                  web.post(f"{path}/infer", infer)]
    return table
