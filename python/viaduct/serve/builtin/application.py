"""What the proxy and all model servers share."""
from __future__ import annotations

import ctypes
import logging
from collections.abc import Awaitable, Callable
from typing import Any

import orjson
import prometheus_client
from aiohttp import web

from .fields import RequestError

BACKLOG = 1024
STOP_S = 10     # for open requests
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3
KEPT_BYTES = 32 << 20


def json_response(value: Any, status: int = 200) -> web.Response:
    return web.Response(body=orjson.dumps(value), status=status, content_type="application/json")


def error_response(request: web.BaseRequest, status: int, text: str) -> web.Response:
    """In the form that the clients of the route's protocol read."""
    text = text.encode(errors="replace").decode()
    return json_response({"error": text if request.path.startswith("/v2") else
                          {"message": text, "code": status}}, status)


async def read_body(request: web.Request, most_bytes: int) -> bytes:
    """The limit also holds for a body that comes in chunks, or compressed."""
    pieces, size_bytes = [], 0
    if (request.content_length or 0) <= most_bytes:
        try:
            async for piece in request.content.iter_any():
                pieces.append(piece)
                size_bytes += len(piece)
                if size_bytes > most_bytes:
                    break
            else:
                return b"".join(pieces)
        except web.RequestPayloadError:
            raise RequestError("the body does not fit its headers") from None
    raise RequestError(f"a request may have at most {most_bytes} bytes; send less at once", 413)


@web.middleware
async def _errors(request: web.Request, handler: Callable[
        [web.Request], Awaitable[web.StreamResponse]]) -> web.StreamResponse:
    try:
        return await handler(request)
    except RequestError as why:
        return error_response(request, why.status, str(why))
    except (web.HTTPNotFound, web.HTTPMethodNotAllowed) as why:
        posts = sorted(route.resource.canonical for route in request.app.router.routes()
                       if route.method == "POST" and route.resource)
        return error_response(request, why.status, f"this server has no {request.method} "
                              f"{request.path:.100}; it takes POST at {', '.join(posts)}")


def application(decompresses: bool = True) -> web.Application:
    return web.Application(middlewares=[_errors], handler_args={"auto_decompress": decompresses})


def metrics(registry: prometheus_client.CollectorRegistry) -> web.Response:
    return web.Response(body=prometheus_client.generate_latest(registry),
                        headers={"Content-Type": "text/plain; version=0.0.4; charset=utf-8"})


async def healthy(_: web.Request) -> web.Response:
    """A server listens only once its model is loaded."""
    return web.Response()


def model_server() -> web.Application:
    async def own_metrics(_: web.Request) -> web.Response:
        return metrics(prometheus_client.REGISTRY)

    app = application()
    app.add_routes([web.get("/health", healthy), web.get("/metrics", own_metrics)])
    return app


def _keep_buffers() -> None:
    """glibc would return a request's buffers to the kernel, and the next one would fault on each
    page again."""
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(M_MMAP_THRESHOLD, KEPT_BYTES)
        mallopt(M_TRIM_THRESHOLD, 2 * KEPT_BYTES)


def run(app: web.Application, host: str, port: int) -> None:
    """Until SIGTERM. A client that leaves cancels its request."""
    logging.basicConfig(level=logging.WARNING)
    _keep_buffers()
    web.run_app(app, host=host, port=port, backlog=BACKLOG, shutdown_timeout=STOP_S, print=None,
                access_log=None, handler_cancellation=True)
