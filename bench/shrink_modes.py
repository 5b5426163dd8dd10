"""The same recovery after an own loop and after an unchanged program. See shrink.sh."""
from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
JOB = str(ROOT / "bench/shrink_modes_job.py")
# The gate lets all pass, because the figures are wanted either way.
EXPORTS: dict[str, dict[str, Any]] = {
    "resnet": {"shrink": {"channels": 0.3125}, "quantize": {"scheme": "static"},
               "recover": {"steps": 60, "lr": 0.004, "temperature": 2, "distill": 0.7},
               "gate": {"max_drop": 0.5, "max_total_drop": 1}},
    "smollm": {"shrink": {"layer_numbers": [12, 13, 14, 16, 17, 18, 25, 26]},
               "recover": {"steps": 50, "freeze": ["embed_tokens", "layers.?", "layers.10"]},
               "gate": {"max_total_drop": 1}}}


def recovered(model: str, mode: str, work: Path) -> dict[str, Any]:
    """The section `export` of the recovery's report."""
    run, is_own = work / "run", mode == "script"
    work.mkdir(parents=True, exist_ok=True)
    (work / "job.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": model, "parallel": mode,
        "worker": {"program": JOB, "args": [mode], "folder": str(work), "env": {"MODEL": model},
                   **({} if is_own else {"resume_args": []})},
        "sites": [{"name": "a", "ranks": 1, "threads": 1}],
        "checkpoint": {} if is_own else {"folder": "out"},
        "export": {**EXPORTS[model], **({} if is_own else {"script": JOB})}}))
    if not (run / "recovery/export/card").exists():
        subprocess.run([str(ROOT / "viaduct"), "run", str(work / "job.yaml"), "--dir", str(run),
                        *["--resume"] * run.exists()], check=True, stdout=sys.stderr,
                       env={**os.environ, "VIADUCT_EXPORT_TRIAL": "off", "OMP_NUM_THREADS": "1"})
    told: dict[str, Any] = json.loads((run / "recovery/report.json").read_text())["export"]
    return told


def main(model: str, folder: str | None = None) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        print("| parallel | parameters | file | bytes | metric | teacher | student |")
        for mode in "script", "torchrun":
            told = recovered(model, mode, Path(folder or scratch, mode).resolve())
            for each in told["models"]:
                print(f"| {mode} | {told['shrink']['parameters_after']:,} | {each['method']} | "
                      f"{each['bytes']:,} | {each['metric']} | {each['trained_score']:.4f} | "
                      f"{each['score']:.4f} |", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
