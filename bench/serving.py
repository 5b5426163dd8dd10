"""Compares the requests per second of `viaduct models serve` with ONNX Runtime called directly.

Both get one image of resnet18 per request from 8 clients, and compute on all cores, with one
thread per request. They take turns. The clients of the server share its cores.
"""
from __future__ import annotations

import argparse
import http.client
import json
import os
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

import numpy
import onnxruntime
import psutil
import torch
import torchvision

TESTS = Path(__file__).resolve().parents[1] / "tests"
sys.path += [str(TESTS), str(TESTS / "e2e"), str(TESTS / "serve"), str(TESTS.parent / "python")]
from serve_rig import Models, Served, exported, hide_servers  # noqa: E402

from viaduct.compress.onnx_file import Session, signature  # noqa: E402

CLIENTS, CORES = 8, len(os.sched_getaffinity(0))
IMAGE = numpy.random.default_rng(0).standard_normal((1, 3, 224, 224), "f4")
INPUT = {"name": "x", "datatype": "FP32", "shape": IMAGE.shape}


def per_second(ask: Callable[[], object], seconds: float) -> float:
    def client(_: int) -> int:
        count = 0
        while time.monotonic() < began_s + seconds:
            ask()
            count += 1
        return count

    began_s = time.monotonic()
    with ThreadPoolExecutor(CLIENTS) as clients:
        return sum(clients.map(client, range(CLIENTS))) / (time.monotonic() - began_s)


def cpu_seconds(server: psutil.Process) -> float:
    """Of the clients, and of all processes of the server."""
    return time.process_time() + sum(sum(each.cpu_times()[:2]) for each in server.children(True))


def measured(ask: Callable[[], object], seconds: float,
             server: psutil.Process) -> tuple[float, float]:
    """Requests per second, and the CPU time of one in ms, which other programs disturb less."""
    began_s, used_s = time.monotonic(), cpu_seconds(server)
    rate = per_second(ask, seconds)
    return rate, 1e3 * (cpu_seconds(server) - used_s) / (rate * (time.monotonic() - began_s))


def directly(file: Path) -> Callable[[], object]:
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session, cores = onnxruntime.InferenceSession(file, options), threading.Semaphore(CORES)

    def ask() -> None:
        with cores:
            session.run(None, {"x": IMAGE})
    return ask


def over_http(address: str, is_binary: bool) -> Callable[[], object]:
    values = {"parameters": {"binary_data_size": IMAGE.nbytes}} if is_binary else {
        "data": IMAGE.astype("f8").round(4).ravel().tolist()}
    text, own = json.dumps({"inputs": [{**INPUT, **values}]}).encode(), threading.local()
    body = text + IMAGE.tobytes() * is_binary

    def ask() -> None:
        if not hasattr(own, "connection"):
            own.connection = http.client.HTTPConnection(address)
        own.connection.request("POST", "/v2/models/small/infer", body,
                               {"Inference-Header-Content-Length": str(len(text))})
        assert len(json.load(own.connection.getresponse())["outputs"][0]["data"]) == 1000
    return ask


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=4)
    given = parser.parse_args()
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    with tempfile.TemporaryDirectory() as folder, hide_servers():
        work = Path(folder)
        torch.onnx.export(torchvision.models.resnet18().eval(), (torch.zeros(2, 3, 224, 224),),
                          work / "model.onnx", dynamic_shapes=[{0: "batch"}], external_data=False,
                          verbose=False)
        models, tensors = Models(work / "models"), Session(str(work / "model.onnx")).describe()
        files = {"model.onnx": (work / "model.onnx").read_bytes()}
        models("promote", "small", models.register(exported(
            work / "run", "onnx", files, has_evaluation=False,
            signature=signature(tensors["inputs"], tensors["outputs"]))))
        with Served(models, work / "work", f"serve.cpus={CORES}",
                    f"serve.instances={CORES}") as served:
            ways = {"direct": directly(work / "model.onnx"),
                    "binary": over_http(served.address, True),
                    "json": over_http(served.address, False)}
            server = psutil.Process(served.process.pid)
            turns = [{name: measured(ask, given.seconds, server) for name, ask in ways.items()}
                     for _ in range(given.turns)]
    for name in ways:
        ratios = sorted(round(turn[name][0] / turn["direct"][0], 3) for turn in turns)
        per_s, cpu_ms = (round(median(turn[name][at] for turn in turns), 1) for at in (0, 1))
        print(json.dumps({"way": name, "per_s": per_s, "cpu_ms": cpu_ms,
                          "ratio": median(ratios), "ratios": ratios}))


if __name__ == "__main__":
    main()
