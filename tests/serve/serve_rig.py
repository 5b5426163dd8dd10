"""Registries, servers and clients for the tests of `viaduct models`."""
import contextlib
import hashlib
import http.client
import json
import math
import os
import shutil
import signal
import struct
import subprocess
import threading
import time
from array import array
from collections import Counter
from pathlib import Path
from unittest import mock

import harness

CLIENTS = 32
TEXT = "the cat sat on the mat and the rat ran to the hat that the cat had " * 4


class Models:
    """`viaduct models` on one registry."""

    def __init__(self, root, model="small"):
        self.root, self.model = Path(root), model

    def words(self, *words):
        return [harness.PROGRAM, "models", *map(str, words), "--registry", str(self.root)]

    def __call__(self, *words, code=0, **options):
        result = subprocess.run(self.words(*words), capture_output=True, text=True, timeout=600,
                                check=False, **options)
        assert code is None or result.returncode == code, result.stdout + result.stderr
        return result

    def start(self, *words):
        return subprocess.Popen(self.words(*words), stderr=subprocess.PIPE, text=True)

    def register(self, run):
        return json.loads(self("register", run, "--model", self.model, "--json").stdout)["version"]

    def shown(self):
        return json.loads(self("show", self.model, "--json").stdout)

    def champion(self):
        return self.shown()["aliases"]["champion"]["version"]

    def log(self, count):
        """The last lines of the audit log."""
        return [(line["action"], line["reason"] or "") for line in self.shown()["audit"][-count:]]


# ---- runs ----
def train(folder, *overrides, **top):
    """A built-in classifier, trained and exported. Returns its run directory."""
    folder.mkdir()
    job = harness.spec(folder, **{
        "images": 2000, "evaluate": 1000, "sites": harness.one_site(1), "export": {"to": ["onnx"]},
        "model": {"family": "mlp", "classes": 10, "input": [1, 28, 28], "hidden": [32]}, **top})
    result = harness.run(job, folder / "run", *overrides)
    assert result.returncode == 0, result.stderr
    return folder / "run"


def sha256(data):
    return hashlib.sha256(data).hexdigest()


def variant(run, to, change):
    """A copy of a run that exported other bytes, and whose own gate has noticed nothing."""
    shutil.copytree(run / "export", to / "export")
    model, card = to / "export/float/model.onnx", to / "export/card/model-card.json"
    before = model.read_bytes()
    after = change(before)
    assert after != before
    model.write_bytes(after)
    card.write_text(card.read_text().replace(sha256(before), sha256(after)))
    return to


def with_tensors(change):
    """For `variant`. change(name, values) returns new values, or None."""
    def rewrite(data):
        import onnx
        for tensor in onnx.load_from_string(data).graph.initializer:
            values = onnx.numpy_helper.to_array(tensor)
            new = change(tensor.name, values) if values.dtype.kind == "f" else None
            if new is not None:
                at = data.index(values.tobytes(), data.index(tensor.name.encode()))
                data = data[:at] + new.astype("f4").tobytes() + data[at + values.nbytes:]
        return data
    return rewrite


def exported(run, kind, files, score=1.0, serve=None, metric="custom", has_evaluation=True,
             **card):
    """A script's run as the export leaves it. With the metric custom, `promote` needs no torch."""
    folder, evaluation = run / "export" / kind, run / "export/evaluation"
    for path, data in {**{folder / name: data for name, data in files.items()},
                       evaluation / "text.txt": TEXT.encode()}.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
    main = next(iter(files))
    lineage = {key: sha256(key.encode()) for key in ("spec_sha256", "weights_sha256",
                                                     "exported_sha256")}
    (run / "export/card").mkdir()
    (run / "export/card/model-card.json").write_text(json.dumps({
        **card, "name": "small",
        "lineage": {**lineage, "step": 8, "generation": 1, "job": run.name},
        "export": {"served": {"folder": kind, "format": kind, "file": main, "method": "Q8_0",
                              "sha256": sha256(files[main]), "quantized": True, "metric": metric,
                              "score": score, "base_model": "maker/base"},
                   "evaluation": {"sha256": sha256(TEXT.encode())} if has_evaluation else None}}))
    (run / "spec.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "small", "worker": {"program": "/bin/true"}, "serve": serve}))
    return run


# ---- a language model whose probabilities are known: each letter depends on the one before ----
LETTERS = " abcdefghijklmnopqrstuvwxyz"
WIDTH = 32


def next_letter_logprobs(smoothing):
    pairs, table = Counter(zip(TEXT, TEXT[1:])), {}
    for a in LETTERS:
        total = sum(pairs[a, b] + smoothing for b in LETTERS)
        table.update({(a, b): math.log((pairs[a, b] + smoothing) / total) for b in LETTERS})
    return table


def _gguf_value(value):
    """Its type, and its bytes."""
    if isinstance(value, list):
        items = [_gguf_value(item) for item in value]
        return 9, struct.pack("<IQ", items[0][0], len(items)) + b"".join(b for _, b in items)
    if isinstance(value, str):
        return 8, struct.pack("<Q", len(value.encode())) + value.encode()
    return (6, struct.pack("<f", value)) if isinstance(value, float) else (
        4, struct.pack("<I", value))


def bigram_gguf(smoothing=0.1, letters=LETTERS):
    """A llama whose one layer does nothing. Other `letters` give it a wrong tokenizer."""
    table = next_letter_logprobs(smoothing)
    special = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256))]
    tokens = special + list(letters.replace(" ", "\u2581"))
    rows = [" "] * len(special) + list(LETTERS)
    embedding = [float(LETTERS.index(row) == i) for row in rows for i in range(WIDTH)]
    output = [-30.0] * (len(special) * WIDTH) + [
        table[a, b] if a else 0
        for b in LETTERS for a in [*LETTERS, *[""] * (WIDTH - len(LETTERS))]]
    tensors = {"token_embd": embedding, "output": output, "output_norm": [WIDTH ** -0.5] * WIDTH,
               **{f"blk.0.{name}_norm": [1.0] * WIDTH for name in ("attn", "ffn")},
               **{f"blk.0.{name}": [0.0] * WIDTH ** 2 for name in (
                   "attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down")}}
    keys = {"general.architecture": "llama", "llama.context_length": 256, "llama.block_count": 1,
            "llama.embedding_length": WIDTH, "llama.feed_forward_length": WIDTH,
            "llama.attention.head_count": 1, "llama.attention.layer_norm_rms_epsilon": 1e-9,
            "tokenizer.ggml.model": "llama", "tokenizer.ggml.tokens": tokens,
            "tokenizer.ggml.scores": [0.0] * len(tokens)}
    head = b"GGUF" + struct.pack("<IQQ", 3, len(tensors), len(keys) + 1)
    for key, value in keys.items():
        kind, data = _gguf_value(value)
        head += _gguf_value(key)[1] + struct.pack("<I", kind) + data
    kinds = array("i", [2, 3, 3] + [6] * 256 + [1] * len(letters))
    head += _gguf_value("tokenizer.ggml.token_type")[1] + struct.pack("<IIQ", 9, 5, len(kinds))
    head, body = head + kinds.tobytes(), b""
    for name, values in tensors.items():
        dims = [WIDTH] if len(values) == WIDTH else [WIDTH, len(values) // WIDTH]
        head += _gguf_value(f"{name}.weight")[1] + struct.pack(
            f"<I{len(dims)}QIQ", len(dims), *dims, 0, len(body))
        body += array("f", values).tobytes()
    return head + bytes(-len(head) % 32) + body


# ---- servers ----
def hide_servers():
    """Leaves only the built-in ones on the PATH."""
    programs = "traefik", "tritonserver", "vllm"
    return mock.patch.dict(os.environ, PATH=os.pathsep.join(
        folder for folder in os.get_exec_path()
        if not any(shutil.which(name, path=folder) for name in programs)))


def processes_with(text):
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if text in path.read_text(errors="replace"):
                found.append(int(path.parent.name))
    return found


class Served:
    """A running `viaduct models serve`. Its temporary files are below `work`."""

    def __init__(self, models, work, *words):
        self.models, self.work, self.log = models, work, work / "serve.log"
        work.mkdir()
        with self.log.open("w") as out:
            self.process = subprocess.Popen(
                models.words("serve", models.model, "--listen", "127.0.0.1:0", *words), stdout=out,
                stderr=out, env={**os.environ, "TMPDIR": str(work)})

    def __enter__(self):
        try:
            status = self.status_when(lambda s: s["champion"])
            self.address = status["url"].removeprefix("http://")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self.process.terminate()
        self.process.wait(120)
        print(self.log.read_text())

    def complete(self, prompt):
        """A tiny model may draw bytes that are no UTF-8, and llama.cpp then answers with 500."""
        return self.request("/completion", {"prompt": prompt, "n_predict": 4,
                                            "grammar": "root ::= [a-z ]+"})

    def status(self):
        folder = self.models.root / "live" / self.models.model
        return next((json.loads(path.read_text())
                     for path in folder.glob(f"server-*-{self.process.pid}.json")), None)

    def status_when(self, condition):
        def fitting():      # the status of a server that has died may still be there
            status = self.process.poll() is None and self.status()
            return status and condition(status) and status
        return harness.wait_for(fitting, 300, 0.1, running=[self.process], story=self.log.read_text)

    def request(self, path, body=None, connection=None, **headers):
        """Status, the version that answered, and the body."""
        own = connection or http.client.HTTPConnection(self.address, timeout=300)
        own.request("POST" if body else "GET", path, body and json.dumps(body),
                    {"Content-Type": "application/json", **headers})
        answer = own.getresponse()
        result = answer.status, int(answer.getheader("Viaduct-Version", 0)), answer.read()
        if not connection:
            own.close()
        return result

    def proxy_peak_mib(self):
        texts = (Path(f"/proc/{pid}/status").read_text()
                 for pid in processes_with(f"--configFile={self.work}/"))
        return max(int(text.split("VmHWM:")[1].split()[0]) for text in texts) >> 10

    def signal_server(self, text, signo):
        """To the process group of the one server whose command line has this text."""
        (group,) = {os.getpgid(pid) for pid in processes_with(text)}
        os.killpg(group, signo)


class Load:
    """32 clients. Each keeps its connection, and never repeats a request."""

    def __init__(self, served, path, body, check, pause_s=0.6):
        self.answers, self.failures, self.over = Counter(), [], threading.Event()
        self.last = [0] * CLIENTS

        def ask(i):
            connection = http.client.HTTPConnection(served.address, timeout=300)
            time.sleep(pause_s * i / CLIENTS)
            while not self.over.wait(pause_s):
                try:
                    status, version, data = served.request(path, body, connection)
                    assert status == 200, (status, data[:200])
                    check(version, json.loads(data))
                    self.answers[version] += 1
                    self.last[i] = version
                except Exception as why:
                    self.failures.append(repr(why))
                    connection.close()
            connection.close()
        self.threads = [threading.Thread(target=ask, args=[i], daemon=True) for i in range(CLIENTS)]

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def all_get(self, version):
        self.last[:] = [0] * CLIENTS
        harness.wait_for(lambda: self.failures or set(self.last) == {version}, 300)
        assert not self.failures, self.failures[:5]

    def __exit__(self, kind, *_):
        self.over.set()
        for thread in self.threads:
            thread.join(1 if kind else 300)
        print("answers by version:", dict(self.answers), "failures:", len(self.failures))
        assert kind or not self.failures, self.failures[:5]


def ended(process, code):
    """The messages of a command from Models.start."""
    try:
        text = process.communicate(timeout=600)[1]
    finally:
        process.send_signal(signal.SIGKILL)
    assert process.returncode == code, text
    return text
