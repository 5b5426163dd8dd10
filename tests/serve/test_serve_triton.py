"""`viaduct models serve` and `rollout` with a real Triton, watched by a real Prometheus.

Triton's ONNX backend is serve_stand_in.py.
"""
import json
import os
import subprocess
import urllib.parse
from pathlib import Path

import harness
import numpy
import onnx
import onnxruntime
import pytest
import yaml
from safetensors.numpy import save_file
from serve_rig import Load, Models, Served, train, variant, with_tensors
from serve_triton_setup import install_triton

from viaduct.serve import measure, monitoring
from viaduct.serve.web import Client, ServeError

IMAGE = numpy.linspace(2, 0, 784, dtype="f4").round(1).reshape(1, 1, 28, 28)
INFER = "/v2/models/small/infer"
BODY = {"inputs": [{"name": "input", "shape": [1, 1, 28, 28], "datatype": "FP32",
                    "data": [round(x, 1) for x in IMAGE.ravel().tolist()]}]}
NAMES = [f"class {letter}" for letter in "abcdefghij"]


@pytest.fixture(scope="module")
def top(program, tools):
    """Two runs that are equally good and answer differently, and Triton on the PATH."""
    tools("traefik")
    with harness.workspace() as folder, pytest.MonkeyPatch.context() as patch:
        top = Path(folder)
        patch.setenv("PATH", f"{install_triton(top / 'triton')}{os.pathsep}{os.environ['PATH']}")
        (top / "names.txt").write_text("\n".join(NAMES) + "\n")
        first = train(top / "first", serve={"labels": str(top / "names.txt")})
        variant(first, top / "second",
                with_tensors(lambda _, x: x + 1 if x.shape == (10,) else None))
        yield top


@pytest.fixture
def models(top, workspace):
    models = Models(workspace / "models")
    for run in "first/run", "second":
        models.register(top / run)
    models("promote", "small", 1)
    yield models
    for number in "12":
        (top / "triton" / number).unlink(missing_ok=True)


def fault(top, version, kind):
    (top / "triton" / str(version)).write_text(kind)


def checker(models):
    wanted = {n: onnxruntime.InferenceSession(models.root / f"store/small/{n}/model.onnx").run(
        None, {"input": IMAGE})[0].ravel() for n in (1, 2)}
    assert numpy.abs(wanted[1] - wanted[2]).min() > 0.5

    def check(version, answer):
        assert int(answer["model_version"]) == version
        assert numpy.abs(numpy.array(answer["outputs"][0]["data"]) - wanted[version]).max() < 1e-3
    return check


def test_no_request_fails_in_promotions_rollbacks_and_a_bad_canary(top, models, workspace):
    rollout = ("rollout", "small", 2, "--share", 50, "--watch", 600)
    with Served(models, workspace / "work") as served, Load(
            served, INFER, BODY, checker(models)) as load:
        assert "stand-in" in served.status()["server"]
        models("promote", "small", 2)
        load.all_get(2)
        models("rollback", "small")
        load.all_get(1)

        answered = load.answers[2]
        fault(top, 2, "errors")
        assert " errors in " in models(*rollout, code=3).stderr
        assert load.answers[2] == answered
        action, why = models.log(1)[0]
        assert action == "withdraw" and " errors in " in why
        load.all_get(1)
        # It keeps a copy of each request to the canary, which must not have the size of a limit.
        assert served.proxy_peak_mib() < 500
    assert models.champion() == 1


class Prometheus:
    def __init__(self, folder, target):
        config = yaml.safe_load((folder / "prometheus.yml").read_text())
        config["global"] = {"scrape_interval": "500ms", "evaluation_interval": "500ms"}
        for entry in config["scrape_configs"][0]["static_configs"]:
            entry["targets"] = [target]
        (folder / "test.yml").write_text(json.dumps(config))
        address = f"127.0.0.1:{harness.free_ports(1)[0]}"
        self.client = Client(f"http://{address}")
        self.process = subprocess.Popen(
            ["prometheus", f"--config.file={folder}/test.yml", f"--web.listen-address={address}",
             f"--storage.tsdb.path={folder}/data", "--log.level=error"])

    def values(self, expression):
        try:
            answer = self.client.json(f"/api/v1/query?query={urllib.parse.quote(expression)}")
        except ServeError:
            return []
        return [value for row in answer["data"]["result"]
                if not numpy.isnan(value := float(row["value"][1]))]

    def shows(self, expression):
        harness.wait_for(lambda: self.values(expression), 120, every=0.5, story=lambda: expression)


def test_dashboard_and_alerts_on_the_metrics_of_a_real_server(top, models, workspace):
    models("deploy", "small", "--out", workspace / "out")
    folder = workspace / "out/monitoring"
    subprocess.run(["promtool", "check", "config", folder / "prometheus.yml"], check=True)
    with Served(models, workspace / "work", "--replay-every", 3) as served, Load(
            served, INFER, BODY, checker(models), pause_s=2) as load:
        prometheus = Prometheus(folder, served.address)
        try:
            for panel in json.loads((folder / "dashboard.json").read_text())["panels"]:
                for target in panel["targets"]:
                    prometheus.shows(target["expr"])
            # A scrape has only 500 ms here, and one that is late makes a target seem down.
            harness.wait_for(lambda: [prometheus.values(expression) for expression in (
                "up", "ALERTS", monitoring.ERRORS)] == [[1, 1, 1], [], [0]], every=0.5)
            # A pod has no proxy beside it, so each rule needs a source in Triton's own metrics.
            for rule in yaml.safe_load((folder / "rules.yml").read_text())["groups"][0]["rules"]:
                if rule.get("record") not in (None, monitoring.TOKENS):
                    prometheus.shows(rule["expr"].replace("traefik_", "absent_"))
            fault(top, 1, "wrong")
            load.over.set()
            prometheus.shows('ALERTS{alertname="ViaductModelReplayFailing"}')
            fault(top, 1, "errors")
            harness.wait_for(
                lambda: served.request(INFER, BODY)[0] == 500 and prometheus.values(
                    'ALERTS{alertname="ViaductModelErrors"}'), 120, every=0.2)
            load.failures.clear()       # a request may have been under way at the first fault
        finally:
            prometheus.process.kill()
            prometheus.process.wait()


def test_class_names_and_the_response_cache(models, workspace):
    with Served(models, workspace / "work", "serve.cache_mib=1") as served:
        body = {**BODY, "outputs": [{"name": "logits", "parameters": {"classification": 1}}]}
        _, number, name = json.loads(served.request(INFER, body)[2])["outputs"][0]["data"][0].split(
            ":")
        assert name == NAMES[int(number)]
        served.request(INFER, body)
        assert 'nv_cache_num_hits_per_model{model="small",version="1"} 1' in served.request(
            "/metrics")[2].decode()
        # --server: a Triton that this registry does not know of
        url = f"http://{served.address}"
        assert f"{url}, {url}" in models("promote", "small", 1, "--server", url).stderr


def test_a_promotion_that_another_triton_does_not_load_is_taken_back(models):
    url = f"http://127.0.0.1:{harness.free_ports(1)[0]}"
    result = models("promote", "small", 2, "--server", url, "--timeout", 1, code=3)
    assert "has not loaded version 2" in result.stderr and models.champion() == 1


def test_the_example_pipeline_goes_from_a_commit_to_a_rollout(top, models, workspace, root, tools):
    file = root / "export/examples/pipeline.yml"
    tools("actionlint")
    subprocess.run(["actionlint", file], check=True)
    pipeline, told = yaml.safe_load(file.read_text()), workspace / "variables"
    told.touch()
    variables = {"SPEC": next((top / "first").glob("*.yaml")), "MODEL": "small", "RUNS": workspace,
                 "REGISTRY": models.root, "WATCH_SECONDS": 1}
    assert variables.keys() == pipeline["env"].keys()
    variables.update(GITHUB_SHA="abc123", GITHUB_RUN_ATTEMPT=1, GITHUB_ENV=told,
                     PATH=f"{Path(harness.PROGRAM).parent}{os.pathsep}{os.environ['PATH']}")
    with Served(models, workspace / "work") as served:
        for step in pipeline["jobs"]["rollout"]["steps"][1:]:
            variables.update(line.split("=") for line in told.read_text().split())
            subprocess.run(["bash", "-eo", "pipefail", "-c", step["run"]], cwd=workspace,
                           check=True,
                           env={**os.environ, **{k: str(v) for k, v in variables.items()}})
        assert served.request(INFER, BODY)[:2] == (200, 3)
    assert models.log(2)[0] == ("promote", "commit abc123")


def test_a_script_with_two_inputs_is_measured(top, workspace):
    """The second input is one number per sample, and the graph does not use the third."""
    make, folder, kind = onnx.helper, workspace / "onnx", onnx.TensorProto.FLOAT
    graph = make.make_graph(
        [make.make_node("Einsum", ["x", "sign"], ["logits"], equation="bc,b->bc")], "g",
        [make.make_tensor_value_info(name, kind, shape)
         for name, shape in (("x", ["b", 3]), ("sign", ["b"]))],
        [make.make_tensor_value_info("logits", kind, ["b", 3])])
    folder.mkdir()
    onnx.save(make.make_model(graph, ir_version=8, opset_imports=[make.make_opsetid("", 18)]),
              folder / "model.onnx")
    x = numpy.eye(3, dtype="f4")[[0, 1, 2, 0]]
    save_file({"0.input.x": x, "0.input.sign": numpy.array([1, 1, 1, -1], "f4"),
               "0.input.unused": x + 1, "0.target": x.argmax(1)}, workspace / "samples.safetensors")
    (workspace / "evaluation.json").write_text(json.dumps(
        {"kind": "tensors", "metric": "accuracy", "inputs": ["x", "sign", "unused"], "batches": 1}))
    found = measure(folder, workspace, (
        'max_batch_size: 64\ninput [ { name: "x" data_type: TYPE_FP32 dims: [ 3 ] }, '
        '{ name: "sign" data_type: TYPE_FP32 dims: [ 1 ] reshape: { shape: [ ] } } ]\n'
        'output [ { name: "logits" data_type: TYPE_FP32 dims: [ 3 ] } ]\n'))
    assert (found["score"], found["samples"], found["stand_in"]) == (0.75, 4, True)


def test_a_model_that_misses_a_limit_in_the_server_fails_the_gate_of_its_export(top, workspace):
    run = train(workspace / "a", export={"to": ["onnx", "triton"], "quantize": {"images": 16},
                                         "gate": {"max_drop": 0.1}})
    wish = f"export.registry={workspace / 'models'}"
    done = harness.viaduct("export", run, wish, "serve.limits.memory_mib=1")
    assert done.returncode == 3 and "(misses 1)" in done.stderr, done.stderr
    told = harness.report(run)["export"]
    assert told["served"] is None and told["quantized"] is None and not told["gate"]["passed"]
    assert not (run / "export/quantized").exists() and not (workspace / "models/store").exists()
    assert (run / "export/float/model.onnx").exists()
    assert "stand-in" in (run / "export/card/model-card.md").read_text()

    done = harness.viaduct("export", run, wish, "serve.limits.min_accuracy=0.5")
    assert done.returncode == 0, done.stderr
    served = harness.report(run)["export"]["served"]
    assert served["server"]["score"] == pytest.approx(served["score"], abs=0.1)
    assert Models(workspace / "models").log(1) == [("gate", served["server"]["text"])]
