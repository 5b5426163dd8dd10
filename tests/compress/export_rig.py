"""Runs the Python half of an export in this process, as the stage would ask for it."""
import os
import subprocess
import sys
import types

import harness
import torch

from viaduct import export
from viaduct.compress.tensor_file import save_file

QUANTIZE = {"scheme": "auto", "bits": 0, "calibration": "minmax", "images": 16, "layers": [],
            "skip": []}


def answer_of(folder, model, data, formats, quantize=None, trained=None, request=(), **options):
    """trained: the weights before pruning. options: as run.export takes them."""
    folder.mkdir(parents=True, exist_ok=True)
    save_file(model.state_dict(), folder / "checkpoint.safetensors")
    if trained:
        save_file(trained, folder / "trained.safetensors")
    wishes = {"dir": str(folder), "checkpoint": str(folder / "checkpoint.safetensors"),
              "trained": trained and str(folder / "trained.safetensors"), "formats": formats,
              "safetensors": True, "seed": 1, "step": 1, "batch": 8, "max_drop": 0.05,
              "max_total_drop": 0.05, **dict(request),
              "quantize": None if quantize is None else {**QUANTIZE, **quantize}}
    run = types.SimpleNamespace(request=wishes, model=model, data=data, batch_size=8, collate=None)
    return export.Work(run, options.get("eval", data), options.get("metric"), None, None,
                       options.get("tokenizer")).run_all()


def published(answer):
    return {m["folder"]: m for m in answer["models"] if m["published"]}


def fit(model, loss, steps, lr=3e-3):
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=lr)
    for _ in range(steps):
        loss().backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.eval()


def install(*names):
    """The tools of tests/oracle/compress_tools.sh, for this process and its children."""
    subprocess.run(["bash", "tests/oracle/compress_tools.sh", *names], cwd=harness.ROOT, check=True)
    folders = [str(harness.ROOT / "build/compress" / name) for name in names]
    sys.path.extend(folders)
    os.environ["PYTHONPATH"] = os.pathsep.join(
        filter(None, [os.environ.get("PYTHONPATH"), *folders]))
    os.environ["VIADUCT_LLAMA_CPP"] = str(harness.ROOT / "build/compress/converter")
