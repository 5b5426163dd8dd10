"""The built-in proxy. It does what ../routes.py asks of Traefik, and has the same metrics."""
from __future__ import annotations

import asyncio
import json
import random
import time
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import prometheus_client
from aiohttp import web
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from .. import routes
from ..routes import PIN_HEADER, Routes, Target
from ..web import LOOPBACK
from . import application
from .fields import RequestError

UPLOAD_S = 60
WHOLE_BYTES = 1 << 20       # a longer answer is passed on in pieces
CLIENT_LEFT, BAD_GATEWAY = 499, 502
OF_ONE_CONNECTION = {"connection", "keep-alive", "proxy-authorization", "proxy-connection", "te",
                     "trailer", "transfer-encoding", "upgrade", "expect"}


def _passed_on(headers: CIMultiDictProxy[str]) -> CIMultiDict[str]:
    return CIMultiDict((key, value) for key, value in headers.items()
                       if key.lower() not in OF_ONE_CONNECTION)


class _Counts:
    """Of services or of routers, under the names that dashboards and ../traffic.py read."""

    def __init__(self, kind: str, registry: prometheus_client.CollectorRegistry) -> None:
        self._requests = prometheus_client.Counter(
            f"traefik_{kind}_requests", "Requests.", ["code", kind], registry=registry)
        self._seconds = prometheus_client.Histogram(
            f"traefik_{kind}_request_duration_seconds", "Time until the answer was complete.",
            ["code", kind], registry=registry, buckets=routes.BUCKETS_S)

    def add(self, name: str, status: int, began_s: float) -> None:
        self._requests.labels(status, f"{name}@file").inc()
        self._seconds.labels(status, f"{name}@file").observe(time.monotonic() - began_s)


class _Exchange:
    """One request of a client. status: of the last server that it was sent to."""

    def __init__(self, session: aiohttp.ClientSession, request: web.Request, body: bytes) -> None:
        self._session, self._request, self._body = session, request, body
        self.status, self.has_begun = CLIENT_LEFT, False

    async def _pass_back(self, answer: aiohttp.ClientResponse, version: int) -> web.StreamResponse:
        headers = _passed_on(answer.headers)
        if version:
            headers[PIN_HEADER] = str(version)
        if answer.content_length is not None and answer.content_length <= WHOLE_BYTES:
            return web.Response(status=answer.status, headers=headers, body=await answer.read())
        response = web.StreamResponse(status=answer.status, headers=headers)
        self.has_begun = True
        await response.prepare(self._request)
        async for piece in answer.content.iter_any():
            await response.write(piece)
        return response

    async def send(self, port: int, version: int = 0) -> web.StreamResponse:
        request, self.status = self._request, CLIENT_LEFT
        url = URL.build(scheme="http", host=LOOPBACK, port=port, path=request.rel_url.raw_path,
                        query_string=request.rel_url.raw_query_string, encoded=True)
        try:
            async with self._session.request(request.method, url, data=self._body or None,
                                             headers=_passed_on(request.headers),
                                             allow_redirects=False) as answer:
                response = await self._pass_back(answer, version)
        except aiohttp.ClientError:
            if not request.transport or request.transport.is_closing():
                raise asyncio.CancelledError from None
            if self.has_begun:      # an orderly end would pass half an answer off as a whole one
                request.transport.abort()
            response = application.error_response(
                request, BAD_GATEWAY, "the model's server did not answer; try again")
        self.status = response.status
        return response


class Forwarder:
    def __init__(self, model: str, file: Path) -> None:
        self._model, self._file = model, file
        self._registry = prometheus_client.CollectorRegistry()
        self._services, self._routers = (_Counts(kind, self._registry)
                                         for kind in ("service", "router"))
        self._read_routes()

    def _read_routes(self) -> None:
        told = json.loads(self._file.read_bytes())
        champion, canary, share = told["routes"]
        self._routes = Routes(Target(*champion), Target(*canary) if canary else None, share)
        self._own_port, self._mark = told["own_port"], routes.mark_path(told["generation"])

    async def connect(self, _: web.Application) -> AsyncIterator[None]:
        """One connection per request: an open connection then means an unanswered request."""
        async with aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(limit=0, force_close=True), auto_decompress=False,
                cookie_jar=aiohttp.DummyCookieJar(), timeout=aiohttp.ClientTimeout(),
                skip_auto_headers=["Accept", "Accept-Encoding", "Content-Type", "User-Agent"]
                ) as self._session:
            yield

    async def _counted(self, exchange: _Exchange, target: Target) -> web.StreamResponse:
        began_s = time.monotonic()
        try:
            return await exchange.send(target.port, target.version)
        finally:
            self._services.add(routes.service_name(self._model, target.version), exchange.status,
                               began_s)

    async def _for_client(self, exchange: _Exchange) -> web.StreamResponse:
        """The champion answers each request that the canary fails."""
        began_s = time.monotonic()
        try:
            if self._routes.canary and 100 * random.random() < self._routes.share:
                response = await self._counted(exchange, self._routes.canary)
                if response.status < 400 or exchange.has_begun:
                    return response
            return await self._counted(exchange, self._routes.champion)
        finally:
            self._routers.add(routes.router_name(self._model), exchange.status, began_s)

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """Chooses a server only when the body is complete: a slow client may outlast a version."""
        try:
            body = await asyncio.wait_for(application.read_body(request, routes.REQUEST_BYTES),
                                          UPLOAD_S)
        except asyncio.TimeoutError:
            raise RequestError(f"the request was not complete after {UPLOAD_S} s", 408) from None
        exchange, path = _Exchange(self._session, request, body), request.path
        if path == routes.PROXY_METRICS:
            return application.metrics(self._registry)
        if path == routes.OWN_METRICS:
            return await exchange.send(self._own_port)
        if path == "/metrics":
            return await exchange.send(self._routes.champion.metrics_port)
        if path.startswith("/viaduct/"):
            self._read_routes()     # the supervisor asks for the mark after each change
            return web.Response(status=200 if path == self._mark else 404)
        if not request.headers.get(PIN_HEADER):
            return await self._for_client(exchange)
        for target in self._routes.champion, self._routes.canary:       # a replay is no traffic
            if target and str(target.version) == request.headers[PIN_HEADER]:
                return await exchange.send(target.port, target.version)
        raise RequestError("that version is not loaded", 404)


def run(model: str, file: Path, host: str, port: int) -> None:
    app, forwarder = application.application(decompresses=False), Forwarder(model, file)
    app.cleanup_ctx.append(forwarder.connect)
    app.router.add_route("*", "/{path:.*}", forwarder.handle)
    application.run(app, host, port)
