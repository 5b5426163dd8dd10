"""The peak memory of exporting a `torch.save` of 2 GB, of which two thirds are the optimizer's.

usage: build/venv-oracle/bin/python bench/export_pickle.py FOLDER
FOLDER needs 6 GB, and keeps the run. This file is also the program and its export.script.
"""
from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

import export_peak

LAYERS, WIDTH = 10, 4096
WEIGHT_BYTES = 4 * LAYERS * WIDTH * WIDTH
TORCH_PEAK = "import resource, torch; print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)"


def export() -> dict[str, Any]:
    from torch import nn
    return {"model": nn.Sequential(*(nn.Linear(WIDTH, WIDTH, False) for _ in range(LAYERS)))}


def train() -> None:
    import torch
    model = export()["model"]
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.ones(WIDTH)).sum().backward()
    optimizer.step()
    os.makedirs("out", exist_ok=True)
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "out/last.pt")


def main(work: Path) -> None:
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    work.mkdir(exist_ok=True)
    run, program = work / "run", Path(__file__).resolve()
    if not run.exists():
        (work / "job.yaml").write_text(json.dumps({
            "viaduct": "v1", "name": "bench", "parallel": "torchrun", "export": None,
            "worker": {"program": str(program), "folder": str(work)},
            "checkpoint": {"folder": "out"}, "sites": [{"name": "a", "via": "local", "ranks": 1}]}))
        export_peak.call(export_peak.VIADUCT, "run", work / "job.yaml", "--dir", run)
    torch_bytes = 1024 * int(export_peak.call(sys.executable, "-c", TORCH_PEAK).split()[0])
    print(f"weights {WEIGHT_BYTES / 1e9:.2f} GB, PyTorch {torch_bytes / 1e9:.2f} GB")
    for section in "{to: [safetensors]}", f"{{script: {program}}}":
        export_peak.export(run, section, WEIGHT_BYTES, 1.5 * WEIGHT_BYTES + torch_bytes)


if __name__ == "__main__":
    if "RANK" in os.environ:
        train()
    else:
        main(Path(sys.argv[1]).resolve())
