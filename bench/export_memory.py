"""The peak memory of exports to ONNX, for an encoder with the sizes of XLM-RoBERTa.

usage: build/venv-oracle/bin/python bench/export_memory.py base|large FOLDER [QUANTIZE...]
Each QUANTIZE is a value of export.quantize, such as '{scheme: dynamic}'. FOLDER keeps the run.
"""
from __future__ import annotations

import os
import sys
from pathlib import Path

from export_peak import export, train

FP32_BYTES = {"base": 4 * 278_045_186, "large": 4 * 559_892_482}
WAYS = ["{scheme: dynamic}", "{scheme: weight-only, bits: 4}", "{scheme: static, images: 16}"]

if __name__ == "__main__":
    size, work = sys.argv[1], Path(sys.argv[2]).resolve()
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    work.mkdir(exist_ok=True)
    run = train(work, "export_memory_script.py", size)
    for way in sys.argv[3:] or WAYS:
        export(run, f"{{to: [onnx], quantize: {way}, gate: {{max_drop: 1}}}}", FP32_BYTES[size])
