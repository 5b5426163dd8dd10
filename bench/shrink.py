"""See shrink.sh, which starts this.

Speeds are per second of CPU time on one thread, so other work on the machine changes them little.
"""
from __future__ import annotations

import contextlib
import json
import os
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
ROUNDS = 7
JOBS: dict[str, dict[str, Any]] = {
    "resnet": {"sites": [{"name": "a", "via": "local", "ranks": 1}],
               "checkpoint": {"ram_every": 60},
               "export": {"shrink": {"channels": 0.3125},
                          "recover": {"epochs": 4, "lr": 0.004, "temperature": 2, "distill": 0.7},
                          "quantize": {"scheme": "static"}, "to": ["onnx", "safetensors"],
                          "gate": {"max_drop": 0.01}}},
    "smollm": {"sites": [{"name": name, "via": "local", "ranks": 1} for name in "ab"],
               "sync": {"between": {"mode": "local", "every": 10, "growth": 0}},
               # `layers: 8` chooses these. Layers long before the first gap need not train.
               "export": {"shrink": {"layer_numbers": [12, 13, 14, 16, 17, 18, 25, 26]},
                          "recover": {"steps": 600, "batch": 4, "precision": "bf16",
                                      "freeze": ["embed_tokens", "layers.?", "layers.10"]},
                          "quantize": {"bits": 8}, "to": ["gguf"],
                          "gate": {"max_drop": 0.02, "max_total_drop": 0.4}}}}


def train(name: str, work: Path) -> tuple[Path, dict[str, Any]]:
    """Returns the first run, and the report of the recovery."""
    run = work / "run"
    (work / "job.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": name, "parallel": "script",
        "worker": {"program": str(ROOT / f"bench/shrink_{name}_script.py")}, **JOBS[name]}))
    if not (run / "recovery/export/card").exists():
        subprocess.run([str(ROOT / "viaduct"), "run", str(work / "job.yaml"), "--dir", str(run),
                        *["--resume"] * run.exists()], check=True)
    report = json.loads((run / "recovery/report.json").read_text())
    print(report["export"]["shrink"]["summary"])
    return run, report


def in_turn(*measures: Callable[[], float]) -> list[float]:
    rounds = [[measure() for measure in measures] for _ in range(ROUNDS)]
    return [statistics.median(each) for each in zip(*rounds)]


def resnet(work: Path) -> None:
    import onnxruntime
    from safetensors.numpy import load_file
    run, _ = train("resnet", work)
    if not (run / "export/float/model.onnx").exists():
        subprocess.run([str(ROOT / "viaduct"), "export", str(run), "export.shrink=null",
                        "export.recover=null", "export.quantize=null", "export.gate=null"],
                       check=True)
    files = {"as trained": run / "export/float", "shrunk": run / "recovery/export/float",
             "shrunk, int8": run / "recovery/export/quantized"}
    stored = load_file(run / "recovery/export/evaluation/samples.safetensors")
    batches = [(stored[f"{i}.input.x"], stored[f"{i}.target"]) for i in range(len(stored) // 2)]
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    sessions = [onnxruntime.InferenceSession(str(folder / "model.onnx"), options)
                for folder in files.values()]

    def timer(session: Any, size: int) -> Callable[[], float]:
        def milliseconds() -> float:
            began = time.thread_time()
            for _ in range(10):
                session.run(None, {"x": batches[0][0][:size]})
            return 100 * (time.thread_time() - began)
        return milliseconds

    times = [in_turn(*(timer(session, size) for session in sessions)) for size in (1, 32)]
    count = sum(len(y) for _, y in batches)
    print(f"| model | bytes | accuracy on {count:,} | ms, batch 1 | ms, batch 32 |")
    for (name, folder), session, one, many in zip(files.items(), sessions, *times):
        right = sum((session.run(None, {"x": x})[0].argmax(1) == y).sum() for x, y in batches)
        print(f"| {name} | {(folder / 'model.onnx').stat().st_size:,} | {right / count:.4f} | "
              f"{one:.3f} | {many:.2f} |", flush=True)


@contextlib.contextmanager
def serving(model: Path) -> Iterator[Callable[[], float]]:
    """Gives a function that measures tokens/s over one answer of llama-server."""
    import psutil
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    server = psutil.Popen(["llama-server", "-m", str(model), "--host", "127.0.0.1", "--port",
                           str(port), "-t", "1", "-c", "512", "--offline"],
                          stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    question = json.dumps({"prompt": "A list is", "n_predict": 128, "ignore_eos": True}).encode()
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def tokens_per_s() -> float:
        while server.poll() is None:
            began = sum(server.cpu_times()[:2])
            with contextlib.suppress(OSError), \
                    direct.open(f"http://127.0.0.1:{port}/completion", question) as answer:
                count = json.load(answer)["tokens_predicted"]
                return float(count / (sum(server.cpu_times()[:2]) - began))
            time.sleep(0.2)
        sys.exit("llama-server ended")

    try:
        yield tokens_per_s
    finally:
        server.kill()
        server.wait()


def losses(run: Path, gone: list[int]) -> list[tuple[float, float]]:
    """Cross entropy and KL divergence from the teacher: as trained, cut by hand, and recovered."""
    import torch
    import transformers
    from safetensors.torch import load_file
    teacher, cut, student = (transformers.AutoModelForCausalLM.from_pretrained(run / folder) for
                             folder in ("export/float", "export/float", "recovery/export/float"))
    cut.model.layers = torch.nn.ModuleList(layer for number, layer in enumerate(cut.model.layers)
                                           if number not in gone)
    stored = load_file(run / "recovery/export/evaluation/samples.safetensors")
    rows = torch.cat([tensor for name, tensor in stored.items() if name.endswith("input_ids")])
    sums = torch.zeros(3, 2, dtype=torch.float64)
    with torch.no_grad():
        for row in rows:
            logs = [model(row[None], use_cache=False).logits[0, :-1].log_softmax(1)
                    for model in (teacher, cut, student)]
            sums += torch.tensor([[torch.nn.functional.nll_loss(each, row[1:]),
                                   (logs[0].exp() * (logs[0] - each)).sum(1).mean()]
                                  for each in logs])
    print(f"{rows[:, 1:].numel():,} held-back tokens")
    return [(loss, divergence) for loss, divergence in (sums / len(rows)).tolist()]


def smollm(work: Path) -> None:
    run, report = train("smollm", work)
    gone = re.findall(r"\d+", report["export"]["shrink"]["summary"].partition("(")[2])
    found = losses(run, list(map(int, gone)))
    for name, (loss, divergence) in zip(("as trained", "cut", "recovered"), found):
        print(f"{name}: loss {loss:.4f}, KL divergence {divergence:.4f}")
    for name, (trained, cut, recovered) in zip(("loss", "divergence"), zip(*found)):
        print(f"regained of the {name}: {100 * (cut - recovered) / (cut - trained):.1f} %")
    converter = Path(os.environ["VIADUCT_LLAMA_CPP"], "convert_hf_to_gguf.py")
    commands = ([sys.executable, converter, run / "export/float", "--outfile", work / "f16.gguf"],
                ["llama-quantize", work / "f16.gguf", work / "teacher.gguf", "Q8_0", 1])
    for words in () if (work / "teacher.gguf").exists() else commands:
        subprocess.run(list(map(str, words)), check=True, capture_output=True)
    files = work / "teacher.gguf", run / "recovery/export/gguf/model.gguf"
    with serving(files[0]) as teacher, serving(files[1]) as student:
        speeds = in_turn(teacher, student)
    for path, speed in zip(files, speeds):
        print(f"{path.name}: {path.stat().st_size:,} bytes, {speed:.1f} tokens/s, "
              f"{speed / speeds[0]:.3f} times")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        place = Path(sys.argv[2] if sys.argv[2:] else scratch).resolve()
        place.mkdir(parents=True, exist_ok=True)
        {"resnet": resnet, "smollm": smollm}[sys.argv[1]](place)
