"""`viaduct plan --model`, and the files that it takes a model's shapes from."""
from __future__ import annotations

import json
import random
import re
from pathlib import Path
from typing import Any

import harness
import pytest

from viaduct.errors import ViaductError
from viaduct.loop.checkpoint import pace_policy
from viaduct.shapes import sizes_of

GB = 1e9
LOCAL = "sync.between={mode: local, every: 100, codec: int4}"
TOP_K = "sync.between={mode: local, every: 100, overlap: 20, codec: top-k}"
LAYER = {"q": (8192, 8192), "k": (1024, 8192), "v": (1024, 8192), "o": (8192, 8192),
         "gate": (28672, 8192), "up": (28672, 8192), "down": (8192, 28672), "norm": (8192,)}


def header(shapes: dict[str, Any], dtype: str = "BF16") -> bytes:
    text = json.dumps({name: {"dtype": dtype, "shape": shape} for name, shape in shapes.items()})
    return len(text).to_bytes(8, "little") + text.encode()


@pytest.fixture
def spec(workspace: Path) -> Path:
    sites = [{"name": name, "via": "slurm", "nodes": nodes, "ranks": 8 * nodes, "gpus": 8,
              "ps_nodes": nodes, "time": "60m"} for name, nodes in (("home", 16), ("cloud", 8))]
    (workspace / "train.py").write_text("raise SystemExit('it was started')\n")
    (workspace / "job.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "large", "parallel": "script", "sites": sites,
        "worker": {"program": str(workspace / "train.py")}}))
    return workspace / "job.yaml"


def plan(spec: Path, *words: Any) -> Any:
    result = harness.viaduct("plan", spec, "--json", *words)
    assert (result.returncode, result.stderr) == (0, "")
    return json.loads(result.stdout)


def with_hub(joined: int = 2) -> list[str]:
    sites = [{"name": "hub", "ranks": 0, "ps_shards": 8, "door": "127.0.0.1:7443"}]
    sites += [{"name": f"s{i}", "via": "join", "nodes": 8 if i else 16, "ranks": 64 if i else 128,
               "gpus": 8, "ps_nodes": 16 // joined} for i in range(joined)]
    return [f"sites={json.dumps(sites)}", "coordinator.door=hub"]


@pytest.mark.parametrize("keys", [[], [LOCAL], [LOCAL, *with_hub()]],
                         ids=["sync", "local", "hub"])
def test_70b_on_128_and_64_gpus_needs_less_than_512_gb_per_node(spec: Path,
                                                                keys: list[str]) -> None:
    found = plan(spec, "--model", "70B", *keys)
    nodes = [node for site in found["sites"] for node in site["nodes"]]
    assert max(node["memory_bytes"] for node in nodes) < 512 * GB
    assert all(sum(node["memory"].values()) == node["memory_bytes"] for node in nodes)
    assert sum(node["memory"]["seals"] > 0 for node in nodes) == 24
    for way in "in", "out":
        assert sum(node["bytes_per_round"][way] for node in nodes) == pytest.approx(
            sum(found["wan"].values()), rel=1e-4)
    assert not [reason for reason in found["reasons"] if "export" in reason]


@pytest.mark.parametrize("gpus", [8, 0])
def test_the_copies_of_a_rollback_count(spec: Path, gpus: int) -> None:
    spec.write_text(spec.read_text().replace('"gpus": 8', f'"gpus": {gpus}'))
    plain, more = (plan(spec, "--model", "7B", *keys)["sites"][0]["nodes"][0]["memory"]
                   for keys in ([], ["train.on_spike=rollback"]))
    assert more["seals"] == pytest.approx(3 * plain["seals"])
    assert more["tables"] - plain["tables"] == pytest.approx(0 if gpus else plain["seals"])


def test_top_k_sends_little_but_seals_more_and_ends_with_a_dense_round(spec: Path) -> None:
    dense, sparse = (plan(spec, "--model", "70B", keys, *with_hub()) for keys in (LOCAL, TOP_K))
    hub, _, cloud = (site["nodes"][0] for site in sparse["sites"])
    assert hub["bytes_per_round"]["in"] < 0.02 * hub["memory"]["servers"]
    assert hub["memory"]["servers"] > 280 * GB
    assert cloud["memory"]["seals"] - dense["sites"][2]["nodes"][0]["memory"]["seals"] == 70 * GB


def test_the_table_names_what_does_not_fit(spec: Path) -> None:
    text = harness.viaduct("plan", spec, "--model", "70B", "sites.1.ps_nodes=1",
                           "sites.1.slurm.mem=512G", "export.script=start", "--link",
                           "10Gbit/s,20ms", "--step-time", "10").stdout
    for words in ("    1-7  ", "spread them with sites[].ps_nodes", "a node of cloud needs about",
                  "one process with the whole model", "mode: local"):
        assert words in text, text


def text_of(spec: Path, *words: str) -> str:
    result = harness.viaduct("plan", spec, "--model", "70B", *with_hub(), *words)
    assert result.returncode == 0, result.stderr
    return result.stdout


def test_seals_are_shown_and_hide_no_exchange(spec: Path) -> None:
    link = [LOCAL, "--link", "1Gbit/s,50ms", "--step-time", "2"]
    cpus = ["sites.1.gpus=0", "sites.2.gpus=0"]
    assert "seals: 0.02 s per step on average, 1 % of the time" in text_of(spec, *link)
    assert "4.38 s per step on average, 69 % of the time with steps of 2 s; a higher " \
           "checkpoint.ram_every" in text_of(spec, *link, *cpus)
    # One at the end of the round, and one in between.
    assert "seals: 0.09 s per step" in text_of(spec, *link, *cpus, "checkpoint.ram_every=100")
    often, seldom = (plan(spec, "--model", "70B", *with_hub(), *link, f"checkpoint.ram_every={n}")
                     ["link"]["proposed"] for n in (1, 100))
    assert often == seldom and 2 * often["overlap"] >= often["exchange_seconds"]


def gpu_sites(count: int) -> str:
    return "sites=" + json.dumps([{"name": f"s{i}", "via": "slurm", "time": "60m", "ranks": 8,
                                   "gpus": 8} for i in range(count)])


@pytest.mark.parametrize("sites, state, step_s",
                         [(1, 12, 1.9), (1, 12, 0.01), (2, 12, 2), (2, 60, 2)])
def test_seals_on_gpus_follow_the_rule_of_a_run(spec: Path, sites: int, state: int,
                                                step_s: float) -> None:
    found = plan(spec, "--model", "8B", gpu_sites(sites), "--state", state, "--step-time", step_s)
    seal_s, sum_bytes = state / 25, (sites - 1) * 4 * 10**9
    every = pace_policy.interval([pace_policy.wish(
        pace_policy.Costs(seal_s, step_s, state * 10**9, sum_bytes, sum_bytes))])
    journal_s = (every - 1) * sum_bytes / pace_policy.JOURNAL_BYTES_PER_S
    assert found["step_seconds"]["seals"] == pytest.approx((seal_s + journal_s) / every, rel=1e-4)
    assert found["sites"][0]["nodes"][0]["memory"]["journal"] == 8 * every * sum_bytes


def test_an_uncompressed_exchange_takes_as_long_as_the_link_or_its_servers(spec: Path) -> None:
    def over(rate: str, step_s: float, *keys: str) -> Any:
        return plan(spec, "--model", "8B", gpu_sites(2), "--link", rate, "--step-time", step_s,
                    *keys)

    fast = over("1000Gbit/s", 2)
    servers_s = pytest.approx(max(site["nodes"][0]["seconds"]["exchange"]
                                  for site in fast["sites"]), rel=1e-3)
    assert fast["step_seconds"]["link"] == servers_s
    for found in fast, over("1000Gbit/s", 2, LOCAL):
        assert found["link"]["synchronous"]["exchange_seconds"] == servers_s
    slow = over("1GB/s", 1000, "sync.between.codec=bf16")
    assert slow["link"]["synchronous"]["exchange_seconds"] == pytest.approx(32, rel=1e-3)
    assert slow["step_seconds"]["link"] == pytest.approx(16, rel=1e-3)
    assert slow["link"]["proposed"]["codec"] == "bf16"


@pytest.mark.parametrize("codec", ["none", "int4"])
def test_a_codec_spares_a_server_bytes_but_no_additions(spec: Path, codec: str) -> None:
    found = plan(spec, "--model", "8B", *with_hub(), f"sync.between.codec={codec}")
    hub = found["sites"][0]["nodes"][0]
    tls_s = sum(hub["bytes_per_round"].values()) / 8 / 1.5e9
    assert hub["seconds"]["exchange"] - tls_s == pytest.approx(2, rel=0.1)     # 1B of two sites


@pytest.mark.parametrize("rate, joined, codec", [
    ("1000Gbit/s", 2, "int4"), ("10Gbit/s", 2, "int4"), ("4Gbit/s", 2, "int4"),
    ("1Gbit/s", 2, "top-k"), ("4Gbit/s", 4, "int4")])  # with 4, top-k would be refused
def test_top_k_is_the_last_resort(spec: Path, rate: str, joined: int, codec: str) -> None:
    found = plan(spec, "--model", "70B", LOCAL, *with_hub(joined), "--link", rate,
                 "--step-time", "2")
    proposed = found["link"]["proposed"]
    assert proposed["codec"] == codec and proposed["overlap"] > 0
    if codec == "int4":
        assert proposed["exchange_seconds"] >= 0.999 * max(
            node["seconds"]["exchange"] for site in found["sites"] for node in site["nodes"])


def test_a_plan_with_a_quorum_says_how_long_a_return_takes(spec: Path) -> None:
    link = "--link", "1Gbit/s", "--step-time", "2"
    assert "a site that returns" not in text_of(spec, LOCAL, *link)
    text = text_of(spec, LOCAL, "sync.between.quorum=1", *link)
    assert "codec: top-k, quorum: 1" in text
    hours = re.findall(r"returns trains again after about ([\d.]+) h", text)
    assert 3 <= float(hours[0]) < 6, text       # 1.4 TB alone take 3.1 h
    assert "never" not in text


@pytest.mark.parametrize(("wait", "kept"), [("forever", ""), ("90s", ", wait: 90s")])
def test_a_proposal_keeps_the_wait_and_names_its_memory(spec: Path, wait: str, kept: str) -> None:
    text = text_of(spec, LOCAL, f"sync.between.wait={wait}", "--link", "1Gbit/s",
                   "--step-time", "2")
    setting = re.findall(r"use sync: (\{.*\}):", text)[0]
    assert f"codec: top-k{kept}}}" in setting
    for site in plan(spec, "--model", "70B", *with_hub(), f"sync={setting}")["sites"]:
        most = max(node["memory_bytes"] for node in site["nodes"])
        assert f"a node of {site['name']} needs {most / GB:.2f} GB instead of" in text
    assert "does NOT fit" not in text  # the hub is another machine


@pytest.mark.parametrize("rate, step_s, measured", [
    ("10Gbit/s", 40, ("30", "15", "int4")), ("10Gbit/s", 8, ("100", "50", "int4")),
    ("10Gbit/s", 2, ("200", "100", "int4")), ("1Gbit/s", 2, ("100", "50", "top-k")),
    ("10Mbit/s", 2, ("100", "50", "top-k"))])
def test_a_proposal_is_valid_and_has_the_loss_of_the_benchmark(
        spec: Path, rate: str, step_s: int, measured: tuple[str, ...]) -> None:
    text = text_of(spec, LOCAL, "--link", rate, "--step-time", str(step_s))
    (setting,), (loss,) = (re.findall(each, text) for each in (
        r"use sync: (\{.*\}):", r"training: (\S+ %) with this setting"))
    assert "every: {}, overlap: {}, codec: {}".format(*measured) in setting
    assert ("outer: auto" in setting) == ("int4" in measured)
    assert ("has no measured loss" in text) == (rate == "10Mbit/s")
    assert harness.viaduct("validate", spec, f"sync={setting}").returncode == 0
    again = f"sync={setting}", "--link", rate, "--step-time", str(step_s)
    assert "keep sync.between" in text_of(spec, *again) and "does not hold" not in text
    assert "use sync" in text_of(spec, *again, "sync.between.overlap=3")
    assert f"| {' | '.join(measured)} | {loss} |" in (
        harness.ROOT / "docs/benchmarks.md").read_text()


def test_a_refusal_names_the_largest_model(spec: Path) -> None:
    refusal = harness.viaduct("plan", spec, "--model", "405B").stderr
    most = float(re.findall(r"at most ([\d.]+) billion", refusal)[0])
    assert 77 <= most < 78  # as the manual says
    plan(spec, "--model", f"{most}B")
    assert harness.viaduct("plan", spec, "--model", f"{most + 0.1}B").returncode == 2


@pytest.mark.parametrize("words, problem", [
    (["--model", "80B"], "too large"), (["--model", "70BB"], "no file or folder"),
    (["--model", "nan"], "no file or folder"), (["--state", "4"], "needs --model"),
    (["--model", "1B", "--shard", "0"], "from 1 to 4096"),
    (["--model", "1B", "--link", "1Gbit/s"], "needs --step-time"),
    (["--model", "70B", TOP_K, *with_hub(4)], "use fewer sites or another codec")])
def test_refusals(spec: Path, words: list[str], problem: str) -> None:
    result = harness.viaduct("plan", spec, *words)
    assert result.returncode == 2 and problem in result.stderr


@pytest.mark.parametrize("nodes, problem", [({"nodes": 2}, "nodes"), ({"ps_nodes": 2}, "only 1")])
def test_a_hub_is_one_machine(spec: Path, nodes: dict[str, int], problem: str) -> None:
    result = harness.viaduct("validate", spec, *with_hub(),
                             *(f"sites.0.{key}={value}" for key, value in nodes.items()))
    assert result.returncode == 2 and problem in result.stderr


def test_headers_without_weights_are_enough(spec: Path) -> None:
    folder, files = spec.parent, {}
    for i in range(80):
        shapes = {f"{i}.{name}": shape for name, shape in LAYER.items()}
        (folder / f"{i}.safetensors").write_bytes(header(shapes))
        files.update(dict.fromkeys(shapes, f"{i}.safetensors"))
    index = folder / "model.safetensors.index.json"
    index.write_text(json.dumps({"weight_map": files}))
    assert plan(spec, "--model", folder)["parameters"] == 68_451_696_640
    (folder / "0.safetensors").unlink()
    assert "has no shapes" in harness.viaduct("plan", spec, "--model", index).stderr
    index.write_text(json.dumps({"weight_map": files, "metadata": {"total_parameters": 7}}))
    assert (sum(sizes_of(index)), len(sizes_of(index))) == (7, 640)


def test_quantized_files_are_refused(workspace: Path) -> None:
    (workspace / "packed").write_bytes(header(LAYER, "U8"))
    (workspace / "config.json").write_text('{"quantization_config": {}}')
    for name in "packed", "config.json":
        with pytest.raises(ViaductError, match="is quantized"):
            sizes_of(workspace / name)


def test_a_damaged_file_gives_sizes_or_a_message(workspace: Path) -> None:
    chance = random.Random(1)
    index = json.dumps({"weight_map": {"q": "a"}, "metadata": {"total_parameters": 5}}).encode()
    words = [b"", b"-1", b"null", b"[]", b"{}", b'"/"', b"1e99", b"9" * 30, b"\xff", b"\\u0000"]
    for name, good in ("model", header(LAYER)), ("index.json", index):
        for _ in range(500):
            at = chance.randrange(len(good))
            data = good[:at] + chance.choice(words) + good[at + chance.randrange(6):]
            if name == "model" and at >= 8:
                data = (len(data) - 8).to_bytes(8, "little") + data[8:]
            (workspace / name).write_bytes(data)
            try:
                assert all(type(n) is int and n >= 0 for n in sizes_of(workspace / name))
            except ViaductError as why:
                assert str(workspace) in str(why)
