"""The routes of either proxy, and Traefik's configuration for them. No I/O.

Traefik swaps its routes without closing a connection, so no client loses a request.

The proxy repeats a canary's failed request at the champion, and holds its body in memory for that.
It opens one connection per request, so a server without connections has no unanswered request, and
can end. A replay has its own routes, so it does not count as traffic.
"""
from __future__ import annotations

from typing import Any, NamedTuple

from .web import LOOPBACK

PIN_HEADER = "Viaduct-Version"
PROXY_METRICS = "/viaduct/proxy/metrics"
OWN_METRICS = "/viaduct/metrics"
REQUEST_BYTES = 99_999_999      # 64 images of ImageNet have 39 MB as binary floats
TOO_LARGE = r"HeaderRegexp(`Content-Length`, `^0*[1-9][0-9]{8}`)"
# With a limit, Traefik allocates the whole limit for each request of a canary.
REPEATED_BODY_BYTES = -1
BUCKETS_S = [round(0.001 * 2 ** (i / 2), 4) for i in range(35)]      # 1 ms to 2 minutes


class Target(NamedTuple):
    version: int
    port: int
    metrics_port: int


class Routes(NamedTuple):
    """share: percent of the requests for the canary."""

    champion: Target
    canary: Target | None = None
    share: float = 0


def service_name(model: str, version: int) -> str:
    return f"{model}-v{version}"


def router_name(model: str) -> str:
    """Its metrics show what clients see."""
    return f"{model}-clients"


def mark_path(generation: int) -> str:
    """Answers once these routes are in force."""
    return f"/viaduct/routes/{generation}"


def static(listen: str, folder: str) -> dict[str, Any]:
    return {"global": {"checkNewVersion": False, "sendAnonymousUsage": False},
            "log": {"level": "ERROR", "noColor": True},
            "entryPoints": {"clients": {"address": listen}},
            "providers": {"providersThrottleDuration": "50ms", "file": {"directory": folder}},
            "ping": {"manualRouting": True},
            "metrics": {"prometheus": {"manualRouting": True, "buckets": BUCKETS_S,
                                       "addEntryPointsLabels": False, "addRoutersLabels": True}}}


def _local(port: int) -> dict[str, Any]:
    # A timed flush during a canary's error would send status 200 without headers, before the
    # champion answers. Traefik flushes streamed answers at once anyway.
    return {"loadBalancer": {"servers": [{"url": f"http://{LOOPBACK}:{port}"}],
                             "responseForwarding": {"flushInterval": "0s"},
                             "serversTransport": "unshared"}}


def dynamic(model: str, routes: Routes, own_port: int, generation: int) -> dict[str, Any]:
    champion, clients = service_name(model, routes.champion.version), router_name(model)
    services = {"own": _local(own_port), "metrics": _local(routes.champion.metrics_port)}
    routers: dict[str, dict[str, Any]] = {
        "mark": {"rule": f"Path(`{mark_path(generation)}`)", "service": "ping@internal"},
        "proxy": {"rule": f"Path(`{PROXY_METRICS}`)", "service": "prometheus@internal"},
        "own": {"rule": f"Path(`{OWN_METRICS}`)", "service": "own"},
        "metrics": {"rule": "Path(`/metrics`)", "service": "metrics"},
        clients: {"rule": "!PathPrefix(`/viaduct/`)", "priority": 1, "service": champion}}
    # This middleware also holds back streamed answers, so only requests that it refuses get it.
    middlewares: dict[str, Any] = {"limit": {"buffering": {"maxRequestBodyBytes": REQUEST_BYTES}}}
    routers["large"] = {"rule": TOO_LARGE, "priority": 1000, "middlewares": ["limit"],
                        "service": "own"}
    for target in filter(None, (routes.champion, routes.canary)):
        name = service_name(model, target.version)
        middlewares[name] = {"headers": {"customResponseHeaders":
                                         {PIN_HEADER: str(target.version)}}}
        services[name] = {**_local(target.port), "middlewares": [name]}
        # Replays have a service of their own, so that they do not count as traffic.
        services[f"{name}-replay"] = _local(target.port)
        routers[f"{name}-replay"] = {"rule": f"Header(`{PIN_HEADER}`, `{target.version}`)",
                                     "priority": 3, "service": f"{name}-replay"}
    # The champion must not answer in the place of a version that is not there.
    routers["absent"] = {"rule": f"HeaderRegexp(`{PIN_HEADER}`, `.`)", "priority": 2,
                         "service": "own"}
    if routes.canary and routes.share:
        # The champion answers each request that the canary fails.
        services["guarded"] = {"failover": {
            "service": service_name(model, routes.canary.version), "fallback": champion,
            "errors": {"status": ["400-599"], "maxRequestBodyBytes": REPEATED_BODY_BYTES}}}
        weight = round(10 * routes.share)
        services["split"] = {"weighted": {"services": [{"name": champion, "weight": 1000 - weight},
                                                       {"name": "guarded", "weight": weight}]}}
        routers[clients]["service"] = "split"
    # One connection per request: an open connection then means an unanswered request.
    return {"http": {"routers": routers, "services": services, "middlewares": middlewares,
                     "serversTransports": {"unshared": {"maxIdleConnsPerHost": -1}}}}
