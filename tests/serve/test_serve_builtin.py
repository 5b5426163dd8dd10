"""`viaduct models serve` with an ONNX file and only what pip installs."""
import gzip
import http.client
import json
import os
import re
import signal
import subprocess
import venv
from pathlib import Path

import harness
import numpy
import onnxruntime
import psutil
import pytest
import tritonclient.http as triton
from serve_rig import Load, Models, Served, hide_servers, train, variant, with_tensors

from viaduct.serve.routes import REQUEST_BYTES

IMAGE = numpy.linspace(2, 0, 784, dtype="f4").round(1).reshape(1, 1, 28, 28)
INFER = "/v2/models/small/infer"
INPUT = {"name": "input", "shape": [1, 1, 28, 28], "datatype": "FP32",
         "data": IMAGE.ravel().tolist()}
BODY = {"inputs": [INPUT]}
NAMES = [f"class {letter}" for letter in "abcdefghi\u00e9"]


@pytest.fixture(scope="module")
def top(program):
    """Two runs that are equally good and answer differently."""
    with harness.workspace() as folder, hide_servers():
        top = Path(folder)
        (top / "names.txt").write_text("\n".join(NAMES) + "\n")
        first = train(top / "first", serve={"labels": str(top / "names.txt")})
        variant(first, top / "second",
                with_tensors(lambda _, x: x + 1 if x.shape == (10,) else None))
        yield top


def registry(top, root):
    models = Models(root)
    for run in "first/run", "second":
        models.register(top / run)
    models("promote", "small", 1)
    return models


@pytest.fixture(scope="module")
def served(top):
    with Served(registry(top, top / "models"), top / "work") as served:
        yield served


def scores(models, version, images=IMAGE):
    return onnxruntime.InferenceSession(models.root / f"store/small/{version}/model.onnx").run(
        None, {"input": images})[0]


def test_no_request_fails_in_promotions_rollbacks_and_the_death_of_a_canary(top, workspace):
    models = registry(top, workspace / "models")
    wanted = {version: scores(models, version).ravel() for version in (1, 2)}
    assert numpy.abs(wanted[1] - wanted[2]).min() > 0.5

    def check(version, answer):
        assert int(answer["model_version"]) == version
        assert numpy.abs(answer["outputs"][0]["data"] - wanted[version]).max() < 1e-4

    with Served(models, workspace / "work") as served, Load(served, INFER, BODY, check) as load:
        assert served.status()["server"] == "ONNX Runtime"
        rollout = models.start("rollout", "small", 2, "--share", 50, "--watch", 600)
        harness.wait_for(lambda: load.answers[2] > 10, 300, running=[rollout])
        served.signal_server(f"--folder={models.root}/store/small/2", signal.SIGKILL)
        told = rollout.communicate(timeout=300)[1]
        assert rollout.returncode == 3 and models.champion() == 1, told
        load.all_get(1)
        models("promote", "small", 2)
        load.all_get(2)
        models("rollback", "small")
        load.all_get(1)


def test_curl_as_the_guide_has_it(served):
    done = subprocess.run(["curl", "--noproxy", "*", "-sf", served.address + INFER, "-d",
                           json.dumps(BODY)], capture_output=True, check=True)
    output, = json.loads(done.stdout)["outputs"]
    assert output["shape"] == [1, 10]
    assert output["data"] == pytest.approx(scores(served.models, 1)[0], abs=1e-5)


def test_the_client_of_triton_gets_scores_and_names(served):
    images = numpy.concatenate([IMAGE, 2 - IMAGE, IMAGE / 3])
    wanted = scores(served.models, 1, images)
    with triton.InferenceServerClient(served.address) as client:
        assert client.is_server_ready() and client.is_model_ready("small")
        given = triton.InferInput("input", images.shape, "FP32").set_data_from_numpy(images)
        assert client.infer("small", [given]).as_numpy("logits") == pytest.approx(wanted, abs=1e-5)
        best = client.infer("small", [given], outputs=[triton.InferRequestedOutput(
            "logits", class_count=1)]).as_numpy("logits")
    assert [each.decode().split(":")[2] for each, in best] == [NAMES[i] for i in wanted.argmax(1)]


@pytest.mark.parametrize(("change", "words"), [
    ({"name": "x"}, "the model takes ['input']"),
    ({"shape": [1, 784]}, "the model takes [-1, 1, 28, 28]"),
    ({"shape": [65, 1, 28, 28]}, "at most 64"),
    ({"data": [0.5]}, "has 1 values"),
    ({"data": [[0.5] * 56] * 14}, "do not have its shape"),
    ({"data": [[0.5] * 27, [0.5] * 29] * 14}, "do not have its shape"),
    ({"data": [0.5] * 783 + [[0.5]]}, "must be numbers"),
    ({"data": [1e39] * 784}, "must be numbers"),
    ({"data": [None] * 784}, "must be numbers"),
    ({"datatype": "BYTES"}, "must have the datatype FP32"),
    ({"parameters": {"shared_memory_region": "x"}}, "does not support")])
def test_a_wrong_request_is_told_its_cause(served, change, words):
    status, _, data = served.request(INFER, {"inputs": [{**INPUT, **change}]})
    assert status == 400 and words in json.loads(data)["error"]
    assert served.request(INFER, BODY)[:2] == (200, 1)


@pytest.mark.parametrize("nested", [IMAGE, IMAGE[0], IMAGE.reshape(1, -1)])
def test_nested_lists_give_the_answer_of_a_flat_list(served, nested):
    answer = served.request(INFER, {"inputs": [{**INPUT, "data": nested.tolist()}]})
    assert answer[0] == 200 and answer[2] == served.request(INFER, BODY)[2]


def test_another_model_or_version_is_not_found(served):
    status, _, data = served.request("/v2/models/other/infer", BODY)
    assert status == 404 and INFER in json.loads(data)["error"]
    assert served.request(INFER, BODY, **{"Viaduct-Version": "7"})[0] == 404


def test_a_large_request_is_refused_before_its_body(served):
    connection = http.client.HTTPConnection(served.address, timeout=60)
    connection.request("POST", INFER, headers={"Content-Length": str(REQUEST_BYTES + 1)})
    answer = connection.getresponse()
    assert answer.status == 413 and str(REQUEST_BYTES).encode() in answer.read()


def test_a_compressed_request_passes_the_proxy(served):
    connection = http.client.HTTPConnection(served.address, timeout=60)
    connection.request("POST", INFER, gzip.compress(json.dumps(BODY).encode()),
                       {"Content-Encoding": "gzip"})
    assert connection.getresponse().read() == served.request(INFER, BODY)[2]


def test_only_loopback_is_open_and_the_metrics_count(served):
    assert served.request(INFER, BODY)[0] == 200
    addresses = {each.laddr.ip for child in psutil.Process(served.process.pid).children(True)
                 for each in child.net_connections() if each.status == psutil.CONN_LISTEN}
    assert addresses == {"127.0.0.1"}
    assert re.search(rb'traefik_router_requests_total\{code="200",router="small.*\} [1-9]',
                     served.request("/viaduct/proxy/metrics")[2])


def test_one_message_names_all_that_is_missing(served, workspace):
    venv.create(workspace / "empty", symlinks=True)
    told = served.models("serve", "small", "--listen", "127.0.0.1:0", "serve.gpus=0", code=4, env={
        "PATH": f"{workspace}/empty/bin{os.pathsep}{os.defpath}"}).stderr
    assert "-m pip install aiohttp orjson prometheus_client pysimdjson numpy onnxruntime\n" in told
