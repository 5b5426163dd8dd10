"""Says which modules the search for state leaves out."""
from __future__ import annotations

import contextlib
import functools
import importlib.metadata
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

# Their objects keep books of the loop, and hold no state of the program.
LIBRARIES = frozenset((
    *getattr(sys, "stdlib_module_names", ("builtins", "logging", "threading", "abc", "typing")),
    "numpy", "torch", "torchmetrics", "transformers", "accelerate", "peft", "trl", "datasets",
    "lightning", "lightning_fabric", "pytorch_lightning", "tqdm", "rich", "wandb", "viaduct",
    "huggingface_hub", "filelock",      # an upload in the background changes their variables
    # They fill caches of kernels whenever a batch has a new shape.
    "triton", "liger_kernel", "flash_attn", "xformers", "bitsandbytes", "einops", "kernels"))


@functools.cache
def _recorded(folder: Path) -> frozenset[str]:
    """Returns the files and folders that an installer has put there, as with `pip --target`."""
    return frozenset(line.partition(",")[0].partition("/")[0]
                     for record in folder.glob("*.dist-info/RECORD")
                     for line in record.read_text(errors="replace").splitlines())


@functools.cache
def _is_installed(name: str, path: str) -> bool:
    """Returns whether a module is installed. path: the folder of a package, or a module's file."""
    if ("-packages/" in path or path.startswith(os.path.dirname(os.__file__) + os.sep)
            or Path(path).name in _recorded(Path(path).parent)):
        return True
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):      # as by pip install -e
        return bool(importlib.metadata.distribution(name).read_text("direct_url.json"))
    return False


def is_of_library(module_name: object) -> bool:
    """Returns whether a module is a library's. The program may have its own datasets.py, say."""
    if (name := str(module_name).partition(".")[0]) not in LIBRARIES:
        return False
    names = getattr(sys.modules.get(name), "__dict__", {})
    path = next(iter(names.get("__path__") or ()), "") or names.get("__file__")
    return not path or name == "viaduct" or _is_installed(name, path)


def is_library(owner: object) -> bool:
    return is_of_library(getattr(owner, "__module__", ""))


def is_own(scope: Mapping[str, Any]) -> bool:
    """Returns whether a module with these variables is the program's, which may be installed."""
    package = getattr(sys.modules.get("__main__"), "__package__", None) or ""
    return ("-packages/" not in str(scope.get("__file__"))
            or str(scope.get("__name__")).partition(".")[0] == package.partition(".")[0])
