"""The pure parts of viaduct.serve, and its readers under damaged input."""
import http.server
import json
import math
import random
import re
import struct
import threading
from dataclasses import asdict
from pathlib import Path

import pytest
import yaml

from viaduct.serve import ServeError, judge, live, servers
from viaduct.serve.plan import Plan, plan
from viaduct.serve.replay import Replay, share_right
from viaduct.serve.samples import Sample, samples
from viaduct.serve.settings import Settings
from viaduct.serve.traffic import Traffic, traffic_of
from viaduct.serve.versions import Version
from viaduct.serve.web import Client
from viaduct.serve.yaml_text import dump


def traffic(successes, errors=0, seconds=0.1):
    return Traffic(errors, {0.9 * seconds: 0, seconds: successes, math.inf: successes})


@pytest.mark.parametrize("champion, lease, ready, routed, wanted", [
    (1, None, set(), 0, Plan({1}, 0)),
    (2, None, {1}, 1, Plan({1, 2}, 1)),
    (2, None, set(), 1, Plan({1, 2}, 0)),
    (2, None, {1, 2}, 1, Plan({2}, 2)),
    (1, live.Lease("a", 7, 2, 10), {1}, 1, Plan({1, 2}, 1)),
    (1, live.Lease("a", 7, 2, 10), {1, 2}, 1, Plan({1, 2}, 1, 2, 10)),
    (2, live.Lease("a", 6, 2, 10), {1, 2}, 1, Plan({2}, 2)),
    (1, live.Lease("a", 5, 2, 10), {1, 2}, 2, Plan({1}, 1)),       # rolled out, then rolled back
    (3, live.Lease("a", 6, 2, 10), {1, 2}, 1, Plan({1, 3}, 1))])
def test_plan(champion, lease, ready, routed, wanted):
    assert plan(champion, 7, lease, ready, routed) == wanted


@pytest.mark.parametrize("champion, canary, outcome", [
    (traffic(900), traffic(99, 1), "passed"), (traffic(900), traffic(0, 2), "failed"),
    (traffic(900), traffic(970, 30), "failed"), (traffic(800, 200), traffic(75, 25), "passed"),
    (traffic(800, 200), traffic(40, 60), "failed"), (traffic(0), traffic(0), "passed")])
def test_only_an_excess_of_errors_counts(champion, canary, outcome):
    assert judge.errors(champion, canary).outcome == outcome


@pytest.mark.parametrize("champion, canary, outcome", [
    (traffic(900), traffic(29, seconds=9), "unmeasured"),
    (traffic(900), traffic(30, seconds=0.3), "failed"),
    (traffic(900), traffic(30, seconds=0.15), "passed"),
    (traffic(900, seconds=0.001), traffic(900, seconds=0.005), "passed"),
    (traffic(900), Traffic(0, {0.1: 850, 2: 850, 3: 900, math.inf: 900}), "failed"),
    (traffic(900), Traffic(0, {100: 0, math.inf: 900}), "failed")])
def test_latency(champion, canary, outcome):
    assert judge.latency(champion, canary, 2).outcome == outcome


def total(fast, slow=0, errors=0):
    return Traffic(errors, {0.09: 0, 0.1: fast, 2: fast, 3: fast + slow, math.inf: fast + slow})


@pytest.mark.parametrize("looks, at_once, at_the_end", [
    ([total(0, 32), total(40, 32)], False, False),              # one stall
    ([total(0, 32), total(0, 64)], True, True),
    ([total(0, 32), total(10, 32)], False, True),               # too few requests since
    ([total(568, 32), total(668, 32)], False, True),            # p99 needs 500 more
    ([total(568, 32), total(1168, 32)], False, False),
    ([total(568, 32), total(1136, 64)], True, True),
    ([total(0, 32), total(40, 32), total(40, 132)], False, True),       # a new doubt
    ([total(40, errors=9)], True, True)])
def test_a_slow_canary_fails_when_later_requests_confirm_it(looks, at_once, at_the_end):
    watch = judge.Watch(total(0), total(0), 2)
    failed = [watch.look(total(1000 * i), canary).failed for i, canary in enumerate(looks, 1)]
    assert failed == [False] * (len(looks) - 1) + [at_once]
    assert watch.verdict().failed == at_the_end


def test_a_canary_gets_more_time_in_a_busy_server():
    assert judge.patience_s(Traffic()) == judge.patience_s(traffic(900)) == 20
    assert judge.patience_s(traffic(900, seconds=30)) == pytest.approx(90, rel=0.01)
    assert judge.patience_s(Traffic(), [40_000]) == 120        # a large model, and no traffic


def test_quality():
    def outcome(old, new, metric="accuracy"):
        return judge.quality(Replay(metric, old, 9), Replay(metric, new, 9), 0.02).outcome
    assert outcome([1] * 256, [1] * 253 + [0] * 3) == "passed"
    assert outcome([1] * 256, [1] * 240 + [0] * 16) == "failed"
    assert outcome([1, 0] * 20, [0, 1] * 19 + [0, 0]) == "passed"       # chance
    assert outcome([1] * 256, []) == "failed"
    assert outcome([-50, -60], [-50.5, -60.5], "perplexity") == "passed"
    assert outcome([-50, -60], [-55, -66], "perplexity") == "failed"


def test_a_limit_that_was_not_measured_is_not_met():
    measured = {"server": "s", "metric": "perplexity", "score": 9, "p50_ms": 1, "p99_ms": 5,
                "memory_bytes": 1 << 30}
    assert [judge.limits(measured, limit).outcome for limit in (
        {"p50_ms": 2, "memory_mib": 1024}, {"p99_ms": 2}, {"max_perplexity": 8},
        {"min_accuracy": 0.1})] == ["passed", "failed", "failed", "unknown"]


def test_traffic_is_read_by_service_and_status():
    text = "".join(f'traefik_service_request_duration_seconds_bucket{{code="{code}",service="{name}'
                   f'@file",le="{le}"}} {count}\n' for name in ("m-v1", "m-v1-replay")
                   for code, count in ((200, "1e+06"), (500, 3)) for le in ("0.5", "+Inf"))
    assert traffic_of(text, "m-v1") == Traffic(3, {0.5: 10 ** 6, math.inf: 10 ** 6})


def test_targets_are_shifted_and_ignored():
    logits = [0, 1, 1, 0, 0, 1]
    assert share_right(logits, [1, 3, 2], Sample({}, [1, 0, -100])) == 1
    assert share_right(logits, [1, 3, 2], Sample({}, [0, 1, 1], shifted=True)) == 0.5
    assert share_right(logits, [1, 6], Sample({}, [1, 0, 1])) is None


def write_evaluation(folder):
    header, data = {}, b""
    for batch, rows in enumerate([[1, 2, 3], [4]]):
        for name in "input.x", "target":
            header[f"{batch}.{name}"] = {"dtype": "I64", "shape": [len(rows)],
                                         "data_offsets": [len(data), len(data) + 8 * len(rows)]}
            data += struct.pack(f"<{len(rows)}q", *rows)
    text = json.dumps(header).encode()
    (folder / "samples.safetensors").write_bytes(struct.pack("<Q", len(text)) + text + data)
    (folder / "evaluation.json").write_text(json.dumps(
        {"kind": "tensors", "metric": "accuracy", "inputs": ["x"], "batches": 2}))


def test_samples_are_spread_over_the_batches(tmp_path):
    write_evaluation(tmp_path)
    assert [list(s.targets) for s in samples(tmp_path, 9)] == [[1], [2], [3], [4]]
    assert [list(s.targets) for s in samples(tmp_path, 2)] == [[1], [3]]
    assert [s.inputs["x"].shape for s in samples(tmp_path, 9, whole_batches=True)] == [[3], [1]]


def test_damaged_files_give_an_error_or_nothing(tmp_path, seed):
    write_evaluation(tmp_path)
    (tmp_path / live.LEASE).write_text(json.dumps(asdict(live.Lease("a", 1, 2, 10))))
    (tmp_path / "server-a.json").write_text(json.dumps(asdict(live.Status("http://a"))))
    assert live.lease(tmp_path).canary == 2 and list(live.statuses(tmp_path)) == ["a"]
    chance, refused = random.Random(seed), 0
    for path in sorted(tmp_path.iterdir()) * 200:
        whole = path.read_bytes()
        at = chance.randrange(len(whole))
        path.write_bytes(whole[:at] + bytes([chance.choice(b'09-.e"[\xff')]) + whole[at + 1:])
        lease = live.lease(tmp_path)
        assert lease is None or (isinstance(lease.canary, int) and 0 <= lease.share < 100)
        live.statuses(tmp_path)
        try:
            list(samples(tmp_path, 4))
        except ServeError:
            refused += 1
        path.write_bytes(whole)
    assert refused > 200


def test_triton_parses_the_configuration_of_a_script():
    from google.protobuf import text_format
    from tritonclient.grpc.model_config_pb2 import ModelConfig
    for dims, warm_ups in ("3, 8", 1), ("-1", 0):
        signature = ("max_batch_size: 64\n"
                     f'input [ {{ name: "x" data_type: TYPE_FP32 dims: [ {dims} ] }} ]\n'
                     'output [ { name: "y" data_type: TYPE_FP32 dims: [ 2 ] } ]\n')
        config = text_format.Parse(servers.triton_config(
            Version("m", 7, "onnx", Path(), signature), Settings(cpus=8, instances=2), True),
            ModelConfig())
        assert len(config.model_warmup) == warm_ups
        assert config.output[0].label_filename == "labels.txt"
        assert config.parameters["intra_op_thread_count"].string_value == "4"


def test_yaml_keeps_every_value():
    value = {"a": ["no", "1", "1e3", "", "x: y", "a\nb\n", " a\nb\n", 'é"\\\x85\u2028', 1, True, [],
                   [{"b": {}, "c": [[1]]}]]}
    assert list(yaml.safe_load_all(dump(value, value))) == [value, value]


def test_yaml_has_no_aliases_and_quotes_what_go_reads_as_no_text():
    shared = ["y", "N", "1e3", "0o7", "-.5e1", "name"]
    lines = '- "y"\n- "N"\n- "1e3"\n- "0o7"\n- "-.5e1"\n- name\n'
    assert dump({"b": shared, "a": shared, "c": "é\nf\n"}) == (
        f"b:\n{lines}a:\n{lines}c: |\n  é\n  f\n")


def test_the_defaults_are_those_of_the_spec(root):
    rows = re.findall(r'\{"serve\.(\w+)", ([^}]*)\}', (root / "jobs/keys_serve.h").read_text())
    defaults = {key: str(value) for key, value in asdict(Settings()).items()}
    assert {key for key, _ in rows} == defaults.keys()
    told = {key: found[1] for key, row in rows if (found := re.search(r'fallback = "(\w+)"', row))}
    assert len(told) > 4 and told.items() <= defaults.items()


def test_a_client_takes_no_proxy_and_follows_no_redirect(monkeypatch):
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response({"/top/ready": 200, "/top/moved": 302}.get(self.path, 404))
            self.send_header("Location", "/top/ready")
            self.end_headers()
            self.wfile.write(b"told")

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setenv("http_proxy", url)       # a proxy would get the whole URL as its path
        monkeypatch.setenv("no_proxy", "")
        client = Client(f"{url}/top/")
        assert client.request("/ready")[0] == b"told"
        with pytest.raises(ServeError, match="/moved returned status 302: told"):
            client.request("/moved")
        server.shutdown()
