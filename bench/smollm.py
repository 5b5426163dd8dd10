"""See gguf.sh, which starts this."""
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
from pathlib import Path
from typing import Any

import psutil

ROOT = Path(__file__).resolve().parents[1]
FP32_BYTES = 4 * 134_515_008
KINDS = {8: "Q8_0", 4: "Q4_K_M"}
THREADS = os.environ.get("OMP_NUM_THREADS") or str(len(os.sched_getaffinity(0)))


def call(*words: Any) -> str:
    done = subprocess.run(list(map(str, words)), capture_output=True, text=True, check=False)
    if done.returncode != 0:
        sys.exit(f"{words[0]} failed:\n{done.stderr[-3000:]}")
    return done.stdout + done.stderr


def peak_bytes(*words: Any) -> int:
    """The largest sum of the resident memory of a command and its children, sampled at 20 Hz."""
    process, peak = psutil.Popen(list(map(str, words)), stdout=subprocess.DEVNULL), 0
    while process.poll() is None:
        with contextlib.suppress(psutil.Error):
            family = [process, *process.children(recursive=True)]
            peak = max(peak, sum(each.memory_info().rss for each in family))
        time.sleep(0.05)
    if process.returncode != 0:
        sys.exit("the export failed")
    return peak


def perplexity(model: Path, text: Path) -> float:
    said = call("llama-perplexity", "-m", model, "-f", text, "-c", 512, "-b", 512, "--no-escape",
                "-t", THREADS)
    return float(re.findall(r"PPL = (\S+)", said)[0])


def tokens_per_s(model: Path) -> float:
    """Of one answer of 64 tokens in llama-server."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    server = subprocess.Popen(["llama-server", "-m", str(model), "--host", "127.0.0.1", "--port",
                               str(port), "-t", THREADS, "-c", "512", "--offline"],
                              stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    question = json.dumps({"prompt": "A licence is", "n_predict": 64, "ignore_eos": True}).encode()
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        while server.poll() is None:
            with contextlib.suppress(OSError), \
                    direct.open(f"http://127.0.0.1:{port}/completion", question) as answer:
                return float(json.load(answer)["timings"]["predicted_per_second"])
            time.sleep(0.2)
        sys.exit("llama-server ended")
    finally:
        server.kill()
        server.wait()


def main(work: Path, windows: int) -> None:
    run, export, viaduct = work / "run", work / "run/export", ROOT / "viaduct"
    (work / "job.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "smollm", "parallel": "script", "export": None,
        "worker": {"program": str(ROOT / "bench/smollm_script.py"), "args": [str(windows)]},
        "sites": [{"name": "a", "via": "local", "ranks": 1}]}))
    call(viaduct, "run", work / "job.yaml", "--dir", run)
    peaks, scores = {}, {}
    for bits in KINDS:
        to = "[gguf]" if bits == 8 else "[gguf, huggingface]"
        peaks[bits] = peak_bytes(viaduct, "export", run, f"export={{to: {to}, quantize: {{bits: "
                                 f"{bits}}}, gate: {{max_drop: 0.1}}}}")
        scores[bits] = json.loads((export / "result.json").read_text())["export"]["served"]
        (export / "gguf/model.gguf").rename(work / f"ours-{bits}.gguf")
    call(sys.executable, Path(os.environ["VIADUCT_LLAMA_CPP"], "convert_hf_to_gguf.py"),
         export / "huggingface", "--outtype", "f16", "--outfile", work / "f16.gguf")
    print(f"{255 * windows} scored tokens; as trained: perplexity {scores[8]['trained_score']:.3f}")
    print("| bits | by | bytes | perplexity | change | tokens/s |\n" + "| --- " * 6 + "|")
    for bits, kind in KINDS.items():
        ours, theirs = work / f"ours-{bits}.gguf", work / f"theirs-{bits}.gguf"
        call("llama-quantize", work / "f16.gguf", theirs, kind, THREADS)
        speeds = zip(*[(tokens_per_s(ours), tokens_per_s(theirs)) for _ in range(3)])
        values = scores[bits]["score"], perplexity(theirs, export / "evaluation/text.txt")
        for who, path, value, speed in zip(("Viaduct", "hand"), (ours, theirs), values, speeds):
            change = 100 * (value / scores[bits]["trained_score"] - 1)
            print(f"| {bits} | {who} | {path.stat().st_size:,} | {value:.3f} | {change:+.2f} % | "
                  f"{statistics.median(speed):.1f} |", flush=True)
    print(f"peak memory: {peaks[8] / 1e9:.2f} GB, and {peaks[4] / 1e9:.2f} GB with the folder "
          f"huggingface; three times the model plus 1.5 GB is {3 * FP32_BYTES / 1e9 + 1.5:.2f} GB")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        main(Path(folder), int(sys.argv[1]))
