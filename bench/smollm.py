"""SmolLM2-135M as GGUF, by Viaduct and by hand. gguf.sh starts this."""
from __future__ import annotations

import argparse
import contextlib
import hashlib
import json
import math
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

import psutil
from export_peak import call, export, train

FP32_BYTES = 4 * 134_515_008
KINDS = {8: "Q8_0", 4: "Q4_K_M"}
THREADS = os.environ["OMP_NUM_THREADS"]
WINDOW, SCORED = 512, 255
GATE_WINDOWS = 2
SAMPLES, LENGTH = 4, 64     # of the training
ROUNDS = 9
LICENCES, TRAINED_ON = Path("/usr/share/common-licenses"), "Artistic"
Ask = Callable[[str, Any], Any]


def write_training_text(model: Path, path: Path) -> None:
    """The tokens that smollm_script.py trains on."""
    from tokenizers import Tokenizer
    words = Tokenizer.from_file(str(model / "tokenizer.json"))
    tokens = words.encode(" ".join((LICENCES / TRAINED_ON).read_text().split())).ids
    path.write_text(words.decode(tokens[:SAMPLES * LENGTH]))


def make_files(work: Path, given: argparse.Namespace) -> None:
    run = train(work, "smollm_script.py", GATE_WINDOWS)
    for bits in sorted(given.bits, reverse=True):
        to = "[gguf]" if bits > min(given.bits) else "[gguf, huggingface]"
        export(run, f"{{to: {to}, quantize: {{bits: {bits}}}, gate: {{max_drop: 0.1}}}}",
               FP32_BYTES)
        (run / "export/gguf/model.gguf").rename(work / f"Viaduct-{bits}.gguf")
    for kind in "f16", "f32":
        call(sys.executable, Path(os.environ["VIADUCT_LLAMA_CPP"], "convert_hf_to_gguf.py"),
             run / "export/huggingface", "--outtype", kind, "--outfile", work / f"{kind}.gguf")
    write_training_text(run / "export/huggingface", work / "training.txt")
    call("llama-imatrix", "-m", work / "f16.gguf", "-f", work / "training.txt", "-o",
         work / "imatrix.gguf", "-c", LENGTH, "-b", LENGTH, "--no-ppl", "--no-escape",
         "-t", THREADS)
    for bits in given.bits:
        call("llama-quantize", *(["--imatrix", work / "imatrix.gguf"] if bits < 8 else []),
             work / "f16.gguf", work / f"hand-{bits}.gguf", KINDS[bits], THREADS)


def files_of(work: Path) -> list[Path]:
    return [work / f"{who}-{bits}.gguf" for bits in KINDS for who in ("Viaduct", "hand")]


@contextlib.contextmanager
def served(model: Path) -> Iterator[Ask]:
    """Each answer also has the CPU time that the server took for it, as `cpu_s`."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    server = psutil.Popen(["llama-server", "-m", str(model), "--host", "127.0.0.1", "--port",
                           str(port), "-t", THREADS, "-c", str(2 * WINDOW), "-np", "1",
                           "--cache-ram", "0", "--offline"],
                          stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def ask(path: str, body: Any) -> Any:
        began = sum(server.cpu_times()[:2])
        with direct.open(f"http://127.0.0.1:{port}{path}", json.dumps(body).encode()) as answer:
            return {**json.load(answer), "cpu_s": sum(server.cpu_times()[:2]) - began}

    try:
        while server.poll() is None:
            with contextlib.suppress(OSError):
                ask("/tokenize", {"content": "ready"})
                break
            time.sleep(0.2)
        yield ask
    finally:
        server.kill()
        server.wait()


def perplexities(model: Path, text: Path, windows: int) -> list[float]:
    """Up to the end of each window."""
    said = call("llama-perplexity", "-m", model, "-f", text, "-c", WINDOW, "-b", WINDOW,
                "--chunks", windows, "--no-escape", "-t", THREADS)
    values = [float(value) for value in re.findall(r"\[\d+\](\d+\.\d+),", said)]
    if len(values) != windows:
        sys.exit(f"llama-perplexity scored {len(values)} of {windows} windows")
    return values


def perplexity_in_server(model: Path, text: Path, windows: int) -> float:
    """The server tells the probability only of a token that it generates: a request for each."""
    with served(model) as ask:
        tokens, total = ask("/tokenize", {"content": text.read_text()})["tokens"], 0.0
        for start in range(0, windows * WINDOW, WINDOW):
            for at in range(start + WINDOW - SCORED, start + WINDOW):
                total += ask("/completion", {
                    "prompt": tokens[start:at], "n_predict": 1, "n_probs": 1, "temperature": 0,
                    "logit_bias": [[tokens[at], 1000]]})["completion_probabilities"][0]["logprob"]
    return math.exp(-total / (windows * SCORED))


def tensors_sha256(path: Path) -> str:
    sys.path.append(str(Path(os.environ["VIADUCT_LLAMA_CPP"], "gguf-py")))
    import gguf
    digest = hashlib.sha256()
    for tensor in gguf.GGUFReader(path).tensors:
        digest.update(f"{tensor.name} {tensor.tensor_type}".encode() + tensor.data.tobytes())
    return digest.hexdigest()


def scores_of(path: Path, text: Path, given: argparse.Namespace) -> dict[str, Any]:
    """Kept beside the file by its tensors and the text, so equal files are scored once."""
    key = hashlib.sha256(f"{tensors_sha256(path)} {given.windows} {given.in_server} "
                         f"{text.read_text()}".encode()).hexdigest()
    kept = path.with_name(f"scores-{key[:16]}.json")
    if not kept.exists():
        values = perplexities(path, text, given.windows)
        kept.write_text(json.dumps({
            "of": path.stem, "all": values[-1], "part": values[given.in_server - 1],
            "server": perplexity_in_server(path, text, given.in_server)}))
    return json.loads(kept.read_text())


def quality(work: Path, given: argparse.Namespace) -> None:
    text = work / "held-back.txt"
    others = [path for path in sorted(LICENCES.iterdir())
              if path.name != TRAINED_ON and not path.is_symlink()]
    text.write_text(" ".join(word for path in others for word in path.read_text().split()))
    print(f"{SCORED * given.windows} scored tokens", flush=True)
    if given.trained is None:
        given.trained = perplexities(work / "f32.gguf", text, given.windows)[-1]
    print(f"as trained, in fp32: perplexity {given.trained:.4f}")
    for path in [path for path in files_of(work) if int(path.stem[-1]) in given.bits]:
        told = scores_of(path, text, given)
        print(f"{path.stem}: {path.stat().st_size:,} bytes, the tensors of {told['of']}; "
              f"perplexity {told['all']:.4f}, {100 * (told['all'] / given.trained - 1):+.2f} %; "
              f"on the first {SCORED * given.in_server} tokens {told['part']:.4f}, and in "
              f"llama-server {told['server']:.4f}", flush=True)


def speed(work: Path, _: argparse.Namespace) -> None:
    """Per second of CPU time, and in turns, so that load matters little. One round warms up."""
    question = {"prompt": "A licence is", "n_predict": 64, "ignore_eos": True, "temperature": 0}
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(served(path)) for path in files_of(work)]
        rounds = [[ask("/completion", question) for ask in servers] for _ in range(1 + ROUNDS)]
    for path, answers in zip(files_of(work), zip(*rounds[1:])):
        rates = [answer["tokens_predicted"] / answer["cpu_s"] for answer in answers]
        print(f"{path.stem}: {statistics.median(rates):.1f} tokens/s ({min(rates):.1f} to "
              f"{max(rates):.1f})")


def main() -> None:
    steps = {"files": make_files, "quality": quality, "speed": speed}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--windows", type=int, default=80, help=f"of {SCORED} scored tokens")
    parser.add_argument("--in-server", type=int, default=2, help="windows that the server scores")
    parser.add_argument("--bits", type=int, nargs="+", choices=KINDS, default=list(KINDS),
                        help="of the files to make and score; the others must be in --dir")
    parser.add_argument("--trained", type=float, help="the perplexity in fp32 of an earlier run")
    parser.add_argument("--dir", type=Path, help="keeps the files")
    parser.add_argument("--steps", nargs="+", choices=steps, default=list(steps))
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        work = (given.dir or Path(folder)).resolve()
        work.mkdir(exist_ok=True)
        for step in given.steps:
            steps[step](work, given)


if __name__ == "__main__":
    main()
