"""A real Triton that polls a registry: it follows promote and rollback also when a clock was ahead, and the readiness probes of the manifests are about one model.
triton_check.py TRITON STUB: the folder and the Python stub of the package nvidia-pytriton. Prints TAP."""
import json
import os
import re
import shutil
import subprocess
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path

import numpy
import onnxruntime

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "e2e"))
from harness import complete, finish, free_ports, one_site, run, spec, test, viaduct, wait_for, workspace  # noqa: E402

BACKEND = f"""
import os, sys
sys.path.append({str(Path(onnxruntime.__file__).parents[1])!r})
import numpy
import onnxruntime
import triton_python_backend_utils as pb

class TritonPythonModel:
    def initialize(self, args):
        self.session = onnxruntime.InferenceSession(os.path.join(args["model_repository"], args["model_version"], "model.onnx"))

    def execute(self, requests):
        # By DLPack: the stub is older than numpy 2 and reads the sizes of its arrays wrongly.
        given = [numpy.from_dlpack(pb.get_input_tensor_by_name(r, "input")).copy() for r in requests]
        return [pb.InferenceResponse([pb.Tensor.from_dlpack("logits", self.session.run(None, {{"input": x}})[0])]) for x in given]
"""


class Triton:
    def __init__(self, w, server, stub, repository, *args):
        self.log = w / "triton.log"
        backends = w / "backends"
        if not backends.exists():
            shutil.copytree(server / "backends/python", backends / "python")
            shutil.copy(stub, backends / "python")
            (backends / "onnxruntime").mkdir()
            (backends / "onnxruntime/model.py").write_text(BACKEND)
        self.port = free_ports(1)[0]
        with self.log.open("w") as out:
            self.process = subprocess.Popen(
                [server / "bin/tritonserver", f"--model-repository={repository}", f"--backend-directory={backends}", "--http-address=127.0.0.1",
                 f"--http-port={self.port}", "--allow-grpc=false", "--allow-metrics=false", *args],
                stdout=out, stderr=out, env=dict(os.environ, LD_LIBRARY_PATH=str(server.parents[1] / "nvidia_pytriton.libs")))

    def get(self, path, body=None):
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.port}{path}", body and json.dumps(body).encode(), timeout=30) as answer:
                return answer.status, answer.read()
        except urllib.error.HTTPError as e:
            return e.code, e.read()
        except OSError as e:
            return 0, str(e).encode()

    def serves(self, version):
        def only():
            status, text = self.get("/v2/models/small")
            return status == 200 and json.loads(text)["versions"] == [str(version)]
        return bool(wait_for(only, 60, every=0.2, story=self.tail))

    def tail(self):
        return self.log.read_text()[-3000:]

    def close(self):
        self.process.kill()
        self.process.wait()


def args_of(manifest):
    """What KServe starts Triton with."""
    return [a.replace("poll-secs=5", "poll-secs=1") for a in json.loads(re.search(r"^ *args: (\[.*\])$", manifest, re.M).group(1))]


def follow(triton, models, registry):
    test("Triton serves the version that was promoted", triton.serves(1), triton.tail())
    x = numpy.random.default_rng(3).random((3, 1, 28, 28), numpy.float32)
    status, text = triton.get("/v2/models/small/infer", {"inputs": [{"name": "input", "shape": list(x.shape), "datatype": "FP32", "data": x.ravel().tolist()}]})
    want = onnxruntime.InferenceSession(registry / "store/small/1/model.onnx").run(None, {"input": x})[0]
    got = numpy.array(json.loads(text)["outputs"][0]["data"], numpy.float32) if status == 200 else numpy.zeros(want.size, numpy.float32)
    test("and answers as ONNX Runtime does", numpy.abs(got - want.ravel()).max() < 1e-5, (got, want))
    models("promote", "small", "2")
    test("it follows a promote", triton.serves(2), triton.tail())
    ahead = time.time() + 3600
    os.utime(registry / "triton/small/config.pbtxt", (ahead, ahead))    # as a promoter whose clock is ahead leaves it
    time.sleep(3)                                                       # Triton has seen it
    models("rollback", "small")
    test("it follows a rollback after a promote by a host whose clock was ahead", triton.serves(1), triton.tail())


def damaged_neighbour(triton, registry, probes):
    other = registry / "triton/other"
    shutil.copytree(registry / "triton/small", other)
    (other / "1/model.onnx").write_bytes(b"damaged")
    (other / "config.pbtxt").write_text((other / "config.pbtxt").read_text().replace('"small"', '"other"'))
    seen = wait_for(lambda: triton.get("/v2/health/ready")[0] == 400, 60, every=0.2, story=triton.tail)
    test("a damaged model makes Triton as a whole not ready", bool(seen), triton.tail())
    answers = {p: triton.get(p)[0] for p in probes}
    test("the probes of the manifests still find this model ready", len(probes) == 2 and set(answers.values()) == {200}, answers)


def main():
    server, stub = map(Path, sys.argv[1:])
    with workspace() as name:
        w = Path(name)
        registry = w / "models"
        job = spec(w, images=1000, evaluate=500, sites=one_site(1), export={"to": ["onnx", "triton"], "registry": str(registry)})
        for steps in (10, 20):
            result = run(job, w / f"run{steps}", f"train.steps={steps}")
            wrong = complete(w / f"run{steps}", result)
            test(f"a run of {steps} steps is registered", not wrong, wrong)

        def models(*words):
            result = viaduct("models", *words, "--registry", registry)
            test(" ".join(("models", *words)), result.returncode == 0, result.stderr)

        models("promote", "small", "1")
        kserve, deployment = ((registry / f"serving/small/{f}.yaml").read_text() for f in ("inferenceservice", "deployment"))
        probes = [re.search(r"readinessProbe: {httpGet: {path: ([^,]*),", text).group(1) for text in (kserve, deployment)]
        triton = Triton(w, server, stub, registry / "triton", *args_of(kserve))
        try:
            follow(triton, models, registry)
            damaged_neighbour(triton, registry, probes)
            triton.close()
            triton = Triton(w, server, stub, registry / "triton", *args_of(kserve))
            test("a new pod starts beside a damaged model", triton.serves(1), triton.tail())
        finally:
            triton.close()
    finish()


if __name__ == "__main__":
    main()
