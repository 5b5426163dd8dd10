"""The export stage for models of PyTorch scripts. Prints TAP.

A script trains alone for a second; a driver writes its weights as a run's checkpoint; `viaduct export` starts the script again. Whole runs with such
scripts are in tests/e2e.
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
DRIVER = ROOT / "build/release/tests/oracle/script_driver"
viaduct = functools.partial(viaduct, timeout=300)      # torch alone takes seconds to import
SCRIPTS = ROOT / "tests/oracle/scripts"
FRESH = dict(os.environ)        # for scripts whose memory is measured
PACKAGE = {"PYTHONPATH": str(ROOT / "python"), "VIADUCT_LIBRARY": str(ROOT / "libviaduct.so")}
NAMES = {torch.float32: "fp32", torch.bfloat16: "bf16", torch.float16: "fp16", torch.int64: "int64"}


def checkpoint(run, state, step):
    """state: what state_dict() gave; tied weights are known by their memory."""
    lines, data, first = [], b"", {}
    for i, (name, t) in enumerate(state.items()):
        alias, integer = first.setdefault(t.data_ptr(), i), not t.is_floating_point()
        dims = [*t.shape, t.element_size()] if integer else list(t.shape)
        state_kind = integer or "running" in name
        lines.append(" ".join(map(str, [name, 2 if state_kind else 1, int(state_kind), NAMES[t.dtype], alias + 1 if alias != i else 0, len(dims), *dims])))
        if alias == i:
            flat = t.reshape(-1).view(torch.uint8).float() if integer else t.float()
            data += flat.numpy().astype("<f4").tobytes()
    lines.append("viaduct.schedule 2 1 fp32 0 1 100")
    data += bytes(400)
    folder = run / f"ckpt/one/step-{step:08d}"
    subprocess.run([DRIVER, folder, str(step)], input="\n".join(lines).encode() + b"\n\n" + data, check=True)
    return folder


def fit(w, script, *words):
    """Weights of the script after it has trained alone."""
    out = w / f"{script}{''.join(words)}.pt"
    subprocess.run(["python3", SCRIPTS / f"{script}.py", "fit", out, *words], env=os.environ | PACKAGE, check=True, capture_output=True)
    return torch.load(out)


def make_run(w, name, state, script, args=(), step=10, **export):
    run = w / name
    (run / "state").mkdir(parents=True)
    (run / "log").mkdir()
    (run / "state/job").write_text("00112233aabbccdd\n")
    checkpoint(run, state, step)
    spec = {"viaduct": "v1", "name": name, "worker": {"program": str(SCRIPTS / f"{script}.py"), "args": list(args)},
            "train": {"steps": step, "batch": 32}, "export": export or None, "sites": [{"name": "one", "via": "local", "ranks": 1}]}
    (run / "spec.yaml").write_text(json.dumps(spec))
    (run / "report.json").write_text(json.dumps({"name": name, "status": "completed"}))
    return run


def result_of(run):
    return json.loads((run / "export/result.json").read_text())


def outputs(path, **inputs):
    return onnxruntime.InferenceSession(str(path), providers=["CPUExecutionProvider"]).run(None, inputs)[0]


def operators(path):
    return {node.op_type for node in onnx.load(path).graph.node}


def classifier(w):
    weights = fit(w, "classifier")
    run = make_run(w, "classifier", weights, "classifier", to=["onnx", "safetensors", "triton"], quantize={"images": 128}, gate={"max_drop": 0.05},
                   registry=str(w / "models"))
    p = viaduct("export", run, "--json")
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
    killed = viaduct("export", "--run", run, "--site", "one", "--step", 10, "--generation", 1, "--attempt", 1,        # as an agent starts it
                     env={**os.environ, "VIADUCT_FAILPOINT": "export-rename:kill:2"})
    p = viaduct("export", run, "export.gate.max_drop=-1")
    after, result = {f: (export / f).read_bytes() for f in files[:2]}, result_of(run)
    test("killed in the middle and started again it writes the same files", killed.returncode < 0 and all(after[f] == before[f] for f in after)
         and not list(export.glob("attempt-*")), f"{killed.returncode} {p.stderr[-2000:]}")
    test("a failed gate ends with 3, keeps the float model and says so", p.returncode == 3 and "the gate failed" in p.stderr and not (export / "quantized").exists()
         and result["export"]["quantized"] is None and not result["export"]["gate"]["passed"] and len(result["export"]["gate"]["rungs"]) > 2,
         f"{p.returncode} {p.stderr[-2000:]} {result}")


def language_models(w):
    weights = fit(w, "language")
    run = make_run(w, "language", weights, "language", to=["onnx", "safetensors"], quantize={"images": 64}, gate={"max_drop": 0.5})
    p = viaduct("export", run)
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
    weights = fit(w, "language", "gpt2")
    run = make_run(w, "gpt2", {k: v.bfloat16() for k, v in weights.items()}, "language", ["gpt2"], to=["onnx", "safetensors"])
    p = viaduct("export", run)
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
    weights, loss = fit(w, "split", "8")
    run = make_run(w, "split", weights, "split", ["8"], to=["onnx", "safetensors"])
    p = viaduct("export", run)
    test("a model under FSDP and tensor parallelism is loaded, written as ONNX and evaluated",
         p.returncode == 0 and abs(result_of(run)["eval_loss"] - loss) < 1e-5, p.stderr[-3000:])


def split_plan(w):
    """The weights take 134 MB, and so do the gradients and the sum of a lane."""
    job, width = w / "split.yaml", 1448
    job.write_text(json.dumps({
        "viaduct": "v1", "name": "split", "train": {"steps": 4, "batch": 16, "lanes": 2},
        "worker": {"program": str(SCRIPTS / "split.py"), "args": [str(width)]},
        "sites": [{"name": "one", "via": "slurm", "ranks": 8, "gpus": 8}]}))
    ends = [viaduct("plan", job, "--gpu-memory", 80, "--json", *more, env=FRESH)
            for more in (["parallel={shard: 4, tensor: 2}"], ["train.lanes=8", "train.batch=64"])]
    split, whole = (json.loads(p.stdout or "{}") for p in ends)
    parameters = 16 * width * (width + 1) + 10 * width
    if not test("plan measures a model over 8 ranks", split.get("parameters") == parameters
                and "exclude their communication" in str(split["reasons"])
                and "raise train.lanes" not in str(split["reasons"]), ends[0]):
        return
    saved = [p["sites"][0]["gpus"]["needed_bytes"] / (4 * parameters) for p in (whole, split)]
    test("... whose GPUs hold an eighth of it", 2.3 < saved[0] - saved[1] < 4, saved)


def whole_run(w):
    """With the servers' phase `prune`: it works on any tensors."""
    job = w / "job.yaml"
    worker = {"program": str(SCRIPTS / "classifier.py"), "args": ["killed", str(w / "killed")]}
    spec = {"viaduct": "v1", "name": "pruned", "worker": worker, "train": {"steps": 48, "batch": 32, "lanes": 2},
            "sites": [{"name": "one", "via": "local", "ranks": 1}], "export": {"prune": {"sparsity": 0.5, "epochs": 1}, "to": ["onnx", "safetensors"], "gate": {"max_total_drop": 0.2}}}
    job.write_text(json.dumps(spec))
    p = viaduct("run", job, "--dir", w / "pruned")
    if not test("a script trains, is pruned and exported in one run", p.returncode == 0, f"{p.stderr[-3000:]}"):
        return
    asked = [e for e in events(w / "pruned") if e["event"] == "export failed"]
    test("... although its script was killed during the export: it is started again", len(asked) == 1 and "signal 9" in str(asked), asked)
    told = events(w / "pruned", "exported")
    test("... and the event has none of the script's output", [e["text"] for e in told] == ["ended with code 0"], told)
    report = json.loads((w / "pruned/report.json").read_text())
    weights = load_file(w / "pruned/export/float/model.safetensors")
    kept = load_file(w / "pruned/export/trained/model.safetensors")
    test("its head is spared, and the model before pruning is kept",
         weights["head.weight"].all() and kept["conv2.weight"].all()
         and report["export"]["served"]["trained_score"] == report["final"]["eval_accuracy"], report["export"])
    matrices = [weights["conv1.weight"], weights["conv2.weight"]]
    zeros = sum(int((t == 0).sum()) for t in matrices) / sum(t.numel() for t in matrices)
    test("half of its weights are zero, and both models were measured", abs(zeros - 0.5) < 0.01 and abs(report["export"]["float"]["sparsity"] - zeros) < 1e-9
         and report["final"]["eval_accuracy"] > 0.9 and report["export"]["float"]["accuracy"] > 0.8, f"{zeros} {report['final']} {report['export']}")

    (w / "lacking").mkdir()
    (w / "lacking/sitecustomize.py").write_text("import importlib.util as u\nfind = u.find_spec\nu.find_spec = lambda n, p=None: None if n == 'onnx' else find(n, p)\n")
    job.write_text(json.dumps({**spec, "worker": {**spec["worker"], "env": {"PYTHONPATH": str(w / "lacking")}}}))
    p = viaduct("run", job, "--dir", w / "lacks", env={**os.environ, "TEST_SITECUSTOMIZE": "1"})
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
    run = make_run(w, "broken", fit(w, "classifier", "again"), "classifier", ["broken"], to=["onnx"])
    p = viaduct("export", run)
    test("an exception of the script is told with its line", p.returncode == 3 and "NameError: name 'loss' is not defined (classifier.py:" in p.stderr
         and "must not need the loop's variables" in p.stderr and not (run / "export/float").exists(), p.stderr[-3000:])
    p = viaduct("export", run, "export.to=[safetensors]")
    test("its safetensors needs no script", p.returncode == 0 and (run / "export/float/model.safetensors").is_file() and "could not evaluate it: NameError" in p.stderr,
         p.stderr[-3000:])
    p = viaduct("export", run, "export.to=[safetensors]", env={**os.environ, "LONG_ERROR": "1"})
    test("a long error becomes one line that ends with a whole word",
         re.search(r"evaluate it: ValueError: (a |sentence )+\.\.\.\n", p.stderr), p.stderr[-3000:])


LOADED = ("transformers.trainer", "transformers.models.gpt2.modeling_gpt2", "warm_onnx")
with forks.path(*LOADED) as path, workspace() as w, ThreadPoolExecutor(2) as pool:
    os.environ["PATH"] = path
    scenarios = [pool.submit(f, Path(w)) for f in (classifier, language_models, split_model, split_plan, whole_run, errors)]
    for scenario in scenarios:
        scenario.result()
finish()
