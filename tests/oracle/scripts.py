"""The export stage for models of PyTorch scripts. Prints TAP.

A script trains for a second, and the export starts it again.
"""
import functools
import json
import os
import re
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import onnx
import onnxruntime
import torch
from safetensors.torch import load_file

sys.path.append(str(Path(__file__).resolve().parents[1] / "e2e"))       # last: a test there has the name of a package
sys.path.append(str(Path(__file__).resolve().parents[1]))
from harness import ROOT, events, finish, skip, test, viaduct, workspace
from loop import forks

os.environ["USE_HUB_KERNELS"] = "NO"        # of transformers: nothing is fetched
viaduct = functools.partial(viaduct, timeout=300)      # torch alone takes seconds to import
SCRIPTS = ROOT / "tests/oracle/scripts"
PACKAGE = {"PYTHONPATH": str(ROOT / "python"), "VIADUCT_LIBRARY": str(ROOT / "libviaduct.so")}


def write_spec(w, name, script, *args, **export):
    spec = {"viaduct": "v1", "name": name, "parallel": "script", "worker": {"program": str(SCRIPTS / f"{script}.py"), "args": [str(w / f"{name}.pt"), *args]},
            "export": export or None, "sites": [{"name": "one", "via": "local", "ranks": 1}]}
    (w / f"{name}.yaml").write_text(json.dumps(spec))
    return w / f"{name}.yaml"


def train(w, name, script, *args, **export):
    """Returns the run directory, the finished command, and what the script has saved."""
    p = viaduct("run", write_spec(w, name, script, *args, **export), "--dir", w / name)
    return w / name, p, torch.load(w / f"{name}.pt") if (w / f"{name}.pt").exists() else None


def result_of(run):
    return json.loads((run / "export/result.json").read_text())


def outputs(path, **inputs):
    return onnxruntime.InferenceSession(str(path), providers=["CPUExecutionProvider"]).run(None, inputs)[0]


def operators(path):
    return {node.op_type for node in onnx.load(path).graph.node}


def classifier(w):
    run, p, weights = train(w, "classifier", "classifier", to=["onnx", "safetensors", "triton"], quantize={"images": 128}, gate={"max_drop": 0.05},
                            registry=str(w / "models"))
    files = ["float/model.onnx", "float/model.safetensors", "quantized/model.onnx", "triton/classifier/1/model.onnx", "triton/classifier/config.pbtxt",
             "serving/Dockerfile", "card/model-card.md", "card/model-card.html", "result.json"]
    missing = [f for f in files if not (run / "export" / f).is_file()]
    if not test("a script's model is exported, quantized, gated and registered", p.returncode == 0 and not missing, f"{missing}\n{p.stderr[-3000:]}"):
        return
    result, export = result_of(run), run / "export"
    loaded = load_file(export / "float/model.safetensors")
    test("its safetensors has exactly the tensors of state_dict(), buffers and types included",
         loaded.keys() == weights.keys() and all(loaded[k].dtype == v.dtype and loaded[k].equal(v) for k, v in weights.items()), loaded.keys() ^ weights.keys())
    onnx.checker.check_model(export / "float/model.onnx")
    test("int8 is smaller and computes with integers' nodes", result["export"]["quantized"]["bytes"] < result["export"]["float"]["bytes"]
         and operators(export / "quantized/model.onnx") >= {"QuantizeLinear", "DequantizeLinear"}, result)
    gate, card = result["export"]["gate"], json.loads((export / "card/model-card.json").read_text())
    test("the gate, the accuracies and the difference to PyTorch are told", gate["passed"] and gate["low95"] >= -0.05 and result["eval_accuracy"] > 0.9
         and card["onnx_difference"] <= 1e-4, f"{result} {card}")

    p = viaduct("models", "promote", "classifier", "1", "--registry", w / "models")
    served = w / "models/triton/classifier"
    test("a promoted version serves the quantized file under its own inputs", p.returncode == 0 and 'name: "x" data_type: TYPE_FP32 dims: [ 1, 8, 8 ]' in
         (served / "config.pbtxt").read_text() and (served / "1/model.onnx").read_bytes() == (export / "quantized/model.onnx").read_bytes(), p.stderr)
    with sqlite3.connect(w / "models/registry.db") as db:        # as a version without signatures made it
        db.executescript("ALTER TABLE version DROP COLUMN signature; PRAGMA user_version=1")
    p = viaduct("models", "ls", "--registry", w / "models")
    test("a registry of an earlier version is brought up to date", p.returncode == 0 and "classifier" in p.stdout, p.stderr)

    before = {f: (export / f).read_bytes() for f in files[:3]}
    killed = viaduct("export", "--run", run, "--site", "one", "--step", 48, "--generation", 1, "--attempt", 1,        # as an agent starts it
                     env={**os.environ, "VIADUCT_FAILPOINT": "export-rename:kill:2"})
    p = viaduct("export", run, "export.gate.max_drop=-1")
    after, result = {f: (export / f).read_bytes() for f in files[:2]}, result_of(run)
    test("killed in the middle and started again it writes the same files", killed.returncode < 0 and all(after[f] == before[f] for f in after)
         and not list(export.glob("attempt-*")), f"{killed.returncode} {p.stderr[-2000:]}")
    test("a failed gate ends with 3, keeps the float model and says so", p.returncode == 3 and "the gate failed" in p.stderr and not (export / "quantized").exists()
         and result["export"]["quantized"] is None and not result["export"]["gate"]["passed"] and len(result["export"]["gate"]["rungs"]) > 2,
         f"{p.returncode} {p.stderr[-2000:]} {result}")


def language_models(w):
    run, p, weights = train(w, "language", "language", to=["onnx", "safetensors"], quantize={"images": 64}, gate={"max_drop": 0.5})
    result = result_of(run) if p.returncode == 0 else {}
    test("a language model with a tied embedding is judged by its loss", p.returncode == 0 and result["eval_loss"] < 1 and result["export"]["gate"]["passed"],
         f"{p.stderr[-3000:]} {result}")
    p = viaduct("ckpt", "convert", run, w / "tied.safetensors")
    tied = load_file(w / "tied.safetensors")
    test("ckpt convert gives both names of a tied weight", p.returncode == 0 and tied.keys() == weights.keys() and tied["head.weight"].equal(weights["embed.weight"]), p.stderr)

    try:
        from transformers import AutoModelForCausalLM
    except ImportError as why:
        skip("a transformers model becomes a folder for from_pretrained", why)
        return
    run, p, _ = train(w, "gpt2", "language", "gpt2", to=["onnx", "safetensors"])
    if not test("a transformers model is exported", p.returncode == 0, p.stderr[-3000:]):
        return
    model = AutoModelForCausalLM.from_pretrained(run / "export/float").eval()
    words = torch.arange(15).reshape(3, 5)      # neither the batch nor the length that it was written with
    with torch.no_grad():
        want = model(words).logits.float()
    got = torch.from_numpy(outputs(run / "export/float/model.onnx", input_ids=words.numpy()))
    test("from_pretrained loads the folder, and ONNX Runtime computes the same", float((got - want).abs().max()) <= 1e-4 * float(want.abs().max()),
         float((got - want).abs().max()))


def split_model(w):
    run, p, loss = train(w, "split", "split", to=["onnx", "safetensors"])
    test("a model under FSDP and tensor parallelism is loaded, written as ONNX and evaluated",
         p.returncode == 0 and abs(result_of(run)["eval_loss"] - loss) < 1e-5, p.stderr[-3000:])


def whole_run(w):
    run, p, _ = train(w, "killed", "classifier", "killed", to=["onnx", "safetensors"])
    if not test("a script trains and is exported in one run", p.returncode == 0, f"{p.stderr[-3000:]}"):
        return
    asked = [e for e in events(run) if e["event"] == "export failed"]
    test("... although its script was killed during the export: it is started again", len(asked) == 1 and "signal 9" in str(asked), asked)
    told = events(run, "exported")
    test("... and the event has none of the script's output", [e["text"] for e in told] == ["ended with code 0"], told)

    (w / "lacking").mkdir()
    (w / "lacking/sitecustomize.py").write_text("import importlib.util as u\nfind = u.find_spec\nu.find_spec = lambda n, p=None: None if n == 'onnx' else find(n, p)\n")
    p = viaduct("run", w / "killed.yaml", "--dir", w / "lacks", f"worker.env.PYTHONPATH={w / 'lacking'}", env={**os.environ, "TEST_SITECUSTOMIZE": "1"})
    steps = (w / "lacks/metrics.jsonl").read_text() if (w / "lacks/metrics.jsonl").exists() else ""
    test("a missing package ends the run before its first step, with the command that installs it", p.returncode == 3 and "-m pip install onnx" in p.stderr
         and not steps, f"{p.returncode} {p.stderr[-2000:]} {steps[:300]}")


def errors(w):
    code = ("import torch; from viaduct.compress import onnx_file as export\n"
            "class Net(torch.nn.Module):\n"
            "    def forward(self, x): return torch.special.airy_ai(x)\n"
            "x = (torch.ones(2, 3),); net = export.Outputs(Net(), x); net(*x)\n"
            f"export.write_onnx(net, x, '{w}/airy.onnx')")
    (w / "airy.py").write_text(code)
    p = subprocess.run(["python3", w / "airy.py"], env=os.environ | PACKAGE, capture_output=True, text=True)
    test("an operator that ONNX lacks is named",
         re.search("cannot be written as ONNX: .*airy_ai", p.stderr), p.stderr[-3000:])
    run, _, _ = train(w, "broken", "classifier")
    broken = {**os.environ, "BROKEN": "1"}
    p = viaduct("export", run, "export.to=[onnx]", env=broken)
    test("an exception of the script is told with its line", p.returncode == 3 and "NameError: name 'loss' is not defined (classifier.py:" in p.stderr
         and "the script runs once more" in p.stderr and not (run / "export/float").exists(), p.stderr[-3000:])
    p = viaduct("export", run, "export.to=[safetensors]", env=broken)
    test("its safetensors needs no script", p.returncode == 0 and (run / "export/float/model.safetensors").is_file() and "could not evaluate it or export the other modules: NameError" in p.stderr,
         p.stderr[-3000:])
    p = viaduct("export", run, "export.to=[safetensors]", env={**os.environ, "LONG_ERROR": "1"})
    test("a long error becomes one line that ends with a whole word",
         re.search(r"other modules: ValueError: (a |sentence )+\.\.\.\n", p.stderr), p.stderr[-3000:])


LOADED = ("transformers.trainer", "transformers.models.gpt2.modeling_gpt2", "warm_onnx", "warm_loop")
with forks.path(*LOADED) as path, workspace() as w, ThreadPoolExecutor(2) as pool:
    os.environ["PATH"] = path
    scenarios = [pool.submit(f, Path(w)) for f in (classifier, language_models, split_model, whole_run, errors)]
    for scenario in scenarios:
        scenario.result()
finish()
