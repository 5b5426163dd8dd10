"""The oldest supported versions of other packages, and their checks. No torch.

pyproject.toml takes its extras from here.
"""
from __future__ import annotations

import re
import shlex
import sys
import warnings

TORCH = "2.4"
TORCH_FOR_ONNX = "2.5"      # torch.onnx.export(dynamic_shapes=...)
TRANSFORMERS = "5.3"        # Trainer._run_epoch
ACCELERATE = "1.10"         # Accelerator.parallelism_config
# Lending relies on the order of a framework's loop, which any other version may change.
LENDING = {"lightning": ("2.6",), "pytorch_lightning": ("2.6",), "trl": ("1.20", "1.21"),
           "transformers": ("5.27",)}


def older(version: str, than: str) -> bool:
    """By major and minor number, so that "2.4.0a0+nv24.05" counts as 2.4. No numbers: False."""
    found, wanted = ([int(n) for n in re.findall(r"\d+", v)[:2]] for v in (version, than))
    return len(found) == 2 and found < wanted


def untested_for_lending(package: str, version: str) -> str:
    """Returns why a program with that version cannot lend micro-batches, or nothing."""
    if version.startswith(tuple(f"{each}." for each in LENDING[package])):
        return ""
    return (f"it has {package} {version}, and lending is tested only with "
            f"{' and '.join(LENDING[package])}")


def upgrade(package: str, oldest: str) -> str:
    return f"Install: {shlex.quote(sys.executable)} -m pip install '{package}>={oldest}'"


def check_torch(version: str, on_gpu: bool) -> None:
    """Refuses only a version that is known not to train. Other old ones get a warning."""
    if not older(version, TORCH):
        return
    text = f"Viaduct needs torch {TORCH} or newer; this is {version}. {upgrade('torch', TORCH)}"
    if older(version, "2.1") and not on_gpu:        # it lacks torch.backends.cpu
        raise RuntimeError(text)
    warnings.warn(f"{text}. The run goes on, but this version is not tested.", stacklevel=3)
