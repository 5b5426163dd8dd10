"""Time and extra memory of an own loop's checkpoint, plain and encrypted: encryption.py [GB] [DIR].

A thread writes and reads the files as rank 0 does: one third weights, two thirds other state. All
bytes come from one buffer, so 10 GB need no such memory. Meanwhile the main thread computes steps.
Run it with build/venv-oracle/bin/python and PYTHONPATH=python, with a core to spare.
"""
from __future__ import annotations

import contextlib
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Callable, cast

import torch

from viaduct.common.native import encrypted, hdf5
from viaduct.common.tensors.local_shards import whole
from viaduct.loop.state import joined_model
from viaduct.loop.state.reader import Source
from viaduct.loop.state.tensor_file import Piece, TensorFile, memory_of, write_safetensors

SHAPE = 2048, 1024
VALUES, MATRIX = torch.randn(SHAPE), torch.randn(1024, 1024)


def source_of(folder: Path, names: list[str]) -> Source:
    return Source("bench", [TensorFile(folder / name) for name in names],
                  cast(Any, SimpleNamespace(size=1, rank=0)), "a")


def keys_of(kind: str, count: int) -> list[str]:
    return [f"{kind}/{i}" for i in range(count)]


def write(folder: Path, count: int) -> None:
    names = [name + encrypted.suffix_in(folder) for name in ("state-0.safetensors", "weights")]
    weights = keys_of("parameters", count)
    tree = {"model": [[key, SHAPE, "float32", False, key] for key in weights]}
    header = {"format": 1, "rank": 0, "size": 1, "site": "a", "label": {}, "tree": tree}
    for name, keys in zip(names, (keys_of("state", 2 * count), weights)):
        pieces = [Piece(key, "float32", SHAPE, (0, 0), SHAPE, "state", 0) for key in keys]
        write_safetensors(folder / name, header, pieces, lambda _: [memory_of(VALUES)])
    with contextlib.closing(source_of(folder, names)) as source:
        joined_model.write(folder, source, names[:1], {"step": 1, "generation": 1, "script": {}})
    (folder / names[1]).unlink()
    hdf5.verify(folder)


def read(folder: Path, count: int) -> None:
    hdf5.verify(folder)
    into = torch.empty(SHAPE)
    with contextlib.closing(source_of(folder, hdf5.files_of(folder))) as source:
        joined_model.attach(folder, source)
        for key in keys_of("parameters", count) + keys_of("state", 2 * count):
            source.read(key, SHAPE, whole(SHAPE), into.zero_(), 0)
            assert torch.equal(into, VALUES)


def resident_mb() -> float:
    """Of this process and its processes of age."""
    me, total = Path("/proc/self").resolve().name, 0
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, IndexError):
            head, _, rest = (path / "stat").read_text().rpartition(")")
            if path.name == me or (rest.split()[1] == me and head.endswith("(age")):
                total += int((path / "status").read_text().split("VmRSS:")[1].split()[0])
    return total / 1000


def step_s() -> float:
    since = time.perf_counter()
    for _ in range(3):
        MATRIX.mm(MATRIX)
    return time.perf_counter() - since


def measure(work: Callable[..., None], *arguments: Any) -> str:
    alone = [step_s() for _ in range(20)]
    before = peak = resident_mb()
    steps, since = [], time.perf_counter()
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(work, *arguments)
        while not done.done():
            if work is write:
                steps.append(step_s())
            else:
                time.sleep(0.1)
            peak = max(peak, resident_mb())
        done.result()
    text = f"{work.__name__} {time.perf_counter() - since:.1f} s, {peak - before:.0f} MB more"
    ratio = statistics.mean(steps or [0]) / statistics.mean(alone)
    return f"{text}, steps take {ratio:.2f} times" if ratio else text


def make_run(top: Path, encrypts: bool) -> None:
    (top / "state").mkdir()
    if encrypts:
        (top / "spec.yaml").write_text("{viaduct: v1, name: b, parallel: script, "
                                       "worker: {program: b.py}}")
        program = Path(__file__).resolve().parents[1] / "viaduct"
        subprocess.run(["age-keygen", "-o", top / "key"], check=True, capture_output=True)
        subprocess.run([program, "rekey", top, top / "key"], check=True, capture_output=True)


def main(size_gb: str = "1", below: str = "build") -> None:
    torch.set_num_threads(1)
    count = round(float(size_gb) * 1e9 / 3 / VALUES.nbytes)
    for kind in ("encrypted", "plain"):
        with tempfile.TemporaryDirectory(dir=below) as top:
            make_run(Path(top), kind == "encrypted")
            folder = Path(top, "step")
            folder.mkdir()
            for work in (write, read):
                print(f"{size_gb} GB, {kind}: {measure(work, folder, count)}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
