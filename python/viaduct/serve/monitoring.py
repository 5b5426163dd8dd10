"""Rules for Prometheus and a dashboard for Grafana, for one served model. No I/O.

Recording rules take each figure from the proxy of `viaduct models serve` or, where there is none,
from the server itself. Alerts and panels use only those rules and Viaduct's own metrics.
"""
from __future__ import annotations

import json
from typing import Any

from . import routes, servers
from .settings import Settings
from .versions import Version
from .yaml_text import dump

REQUESTS, ERRORS = "model:viaduct_requests:rate1m", "model:viaduct_errors:rate1m"
P50, P99 = "model:viaduct_latency_seconds:p50", "model:viaduct_latency_seconds:p99"
TOKENS = "model:viaduct_tokens:rate1m"
SLOW_S, SLOW_TEXT_S = 1, 60     # without serve.limits; an answer of a language model is long
DATASOURCE = {"type": "prometheus", "uid": "${datasource}"}


def job_name(model: str) -> str:
    return f"viaduct-{model}"


def _rate(metric: str, selector: str, by: str = "") -> str:
    return f"sum{f' by ({by})' if by else ''}(rate({metric}{{{selector}}}[1m]))"


def _recorded(model: str) -> dict[str, list[str]]:
    """The sources of each rule, best first. They cover all servers: a promotion may switch."""
    job = f'job="{job_name(model)}"'
    clients = f'{job},router="{routes.router_name(model)}@file"'
    proxied = _rate("traefik_router_requests_total", clients)
    failures = _rate("nv_inference_request_failure", job)
    vllm = _rate("http_requests_total", job)

    def latency(share: float) -> list[str]:
        return [*(f"histogram_quantile({share}, {_rate(f'{metric}_seconds_bucket', where, 'le')})"
                  for metric, where in (("traefik_router_request_duration", clients),
                                        ("vllm:e2e_request_latency", job))),
                f'max(nv_inference_request_summary_us{{{job},quantile="{share}"}}) / 1e6']

    return {REQUESTS: [proxied, f"{_rate('nv_inference_request_success', job)} + {failures}", vllm],
            ERRORS: [_rate("traefik_router_requests_total", f'{clients},code=~"5.."'),
                     f"0 * {proxied}", failures,
                     _rate("http_requests_total", f'{job},status="5xx"'), f"0 * {vllm}"],
            P50: latency(0.5), P99: latency(0.99),
            TOKENS: [_rate("llamacpp:tokens_predicted_total", job),
                     _rate("viaduct_generated_tokens_total", job),
                     _rate("vllm:generation_tokens_total", job)]}


def _alerts(version: Version, settings: Settings) -> list[dict[str, Any]]:
    model = version.model
    of = f'{{model="{model}"}}'
    slow_s = (settings.limits.get("p99_ms", 1e3 * SLOW_S) / 1e3
              if servers.server_of(version) is servers.TRITON else SLOW_TEXT_S)
    usual = f"avg_over_time({REQUESTS}{of}[1h])"
    table = [
        ("Down", f'up{{job="{job_name(model)}"}} == 0', "2m", "critical",
         "a server does not answer"),
        ("Errors", f"{ERRORS}{of} > 0.01 * {REQUESTS}{of}", "2m", "critical",
         "more than 1 % of the requests fail"),
        ("Slow", f"{P99}{of} > {slow_s:g}", "5m", "warning",
         f"the p99 latency is above {slow_s:g} s"),
        ("ThroughputLow", f"{REQUESTS}{of} < 0.2 * {usual} and {usual} > 1", "10m", "warning",
         "requests fell below a fifth of the last hour's rate"),
        ("ReplayFailing", f"viaduct_served_replay_passed{of} == 0", "1m", "critical",
         "the server fails the stored evaluation that it passed at its start"),
        ("Behind", f"viaduct_served_version{of} != viaduct_served_champion{of}", "15m", "warning",
         "the server has not loaded the champion")]
    return [{"alert": f"ViaductModel{name}", "expr": expression, "for": wait,
             "labels": {"severity": severity, "model": model},
             "annotations": {"summary": f"{model}: {summary}"}}
            for name, expression, wait, severity, summary in table]


def rules(version: Version, settings: Settings) -> dict[str, Any]:
    recorded = [{"record": name, "expr": " or ".join(sources), "labels": {"model": version.model}}
                for name, sources in _recorded(version.model).items()]
    return {"groups": [{"name": job_name(version.model),
                        "rules": recorded + _alerts(version, settings)}]}


def prometheus(model: str, target: str) -> dict[str, Any]:
    paths = {"proxy": routes.PROXY_METRICS, "viaduct": routes.OWN_METRICS, "server": "/metrics"}
    return {"global": {"scrape_interval": "15s", "evaluation_interval": "15s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [{"job_name": job_name(model), "static_configs": [
                {"targets": [target], "labels": {"__metrics_path__": path, "source": source}}
                for source, path in paths.items()]}]}


def dashboard(version: Version) -> dict[str, Any]:
    of = f'{{model="{version.model}"}}'
    by_version = _rate("traefik_service_requests_total", f'job="{job_name(version.model)}",'
                       f'service=~"{version.model}-v[0-9]+@file"', "service, code")
    panels = [
        ("Requests", "reqps", {"all": REQUESTS + of, "failed": ERRORS + of}),
        ("Latency", "s", {"p50": P50 + of, "p99": P99 + of}),
        ("Requests by version and status", "reqps", {"{{service}} {{code}}": by_version}),
        ("Version", "none", {"served": f"viaduct_served_version{of}",
                             "champion": f"viaduct_served_champion{of}"}),
        ("Share of the canary", "percentunit", {"canary": f"viaduct_served_canary_ratio{of}"}),
        ("Replay of the evaluation", "none", {"score": f"viaduct_served_replay_score{of}",
                                              "passed": f"viaduct_served_replay_passed{of}"})]
    if servers.server_of(version) is not servers.TRITON:
        panels.append(("Generated tokens per second", "none", {"tokens": TOKENS + of}))
    return {
        "title": f"Viaduct: {version.model}", "tags": ["viaduct"], "schemaVersion": 39,
        "refresh": "30s", "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": [{"name": "datasource", "label": "Data source",
                                 "type": "datasource", "query": "prometheus"}]},
        "panels": [{"id": i + 1, "type": "timeseries", "title": title, "datasource": DATASOURCE,
                    "gridPos": {"x": 12 * (i % 2), "y": 8 * (i // 2), "w": 12, "h": 8},
                    "fieldConfig": {"defaults": {"unit": unit}, "overrides": []},
                    "targets": [{"refId": chr(ord("A") + k), "datasource": DATASOURCE,
                                 "expr": expression, "legendFormat": legend}
                                for k, (legend, expression) in enumerate(series.items())]}
                   for i, (title, unit, series) in enumerate(panels)]}


def files(version: Version, settings: Settings) -> dict[str, str]:
    return {"monitoring/rules.yml": dump(rules(version, settings)),
            "monitoring/prometheus.yml": dump(prometheus(version.model, "127.0.0.1:8000")),
            "monitoring/dashboard.json": json.dumps(dashboard(version), indent=1) + "\n"}
