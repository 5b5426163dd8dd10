"""Lets a test watch any training program, under torchrun and under Viaduct alike.

Each rank appends the loss of each backward pass to $PROBE_FOLDER/losses-START-RANK. If the file
hold-START names a number of passes, the rank stops after so many, until the test kills it.
For a program that saves in the background, $PROBE_SAVED has a pattern for each start. It matches
the last file of the save that must be complete before that stop.
"""
from __future__ import annotations

import importlib.machinery
import os
import runpy
import sys
import time
from pathlib import Path
from typing import Any, Callable


def wait_for_save(start: int) -> None:
    """Makes a step long, as it is with a real model. Tiny steps would outrun the save."""
    if patterns := os.environ.get("PROBE_SAVED", "").split():
        while not any(Path().glob(patterns[start])):
            time.sleep(0.1)
        time.sleep(2)    # the savers return after their last file


def watched(backward: Callable[..., None]) -> Callable[..., None]:
    start = passes = 0

    def call(loss: Any, *args: Any, **kwargs: Any) -> None:
        nonlocal start, passes
        if isinstance(loss, list) or loss.is_meta:    # recomputation, or a count of operations
            backward(loss, *args, **kwargs)
            return
        folder, rank = Path(os.environ["PROBE_FOLDER"]), os.environ["RANK"]
        if passes == 0:
            start = len(list(folder.glob(f"losses-*-{rank}")))
        hold = folder / f"hold-{start}"
        if hold.exists() and passes == int(hold.read_text()):
            (folder / f"held-{start}-{rank}").symlink_to(str(os.getpid()))
            time.sleep(3600)
        if hold.exists() and passes >= int(hold.read_text()) - 2:
            wait_for_save(start)
        passes += 1
        with (folder / f"losses-{start}-{rank}").open("a") as file:
            print(loss.item(), file=file)
        backward(loss, *args, **kwargs)

    return call


class Loader(importlib.machinery.SourceFileLoader):
    def exec_module(self, module: Any) -> None:
        super().exec_module(module)
        module.backward = watched(module.backward)


class Finder:
    """Waits for the program's own import of PyTorch, which launchers and parents never make."""

    def find_spec(self, name: str, path: Any, target: Any = None) -> Any:
        if name != "torch.autograd":
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path, target)
        assert spec is not None and spec.origin is not None
        spec.loader = Loader(name, spec.origin)
        return spec


sys.meta_path.insert(0, Finder())
if "VIADUCT_PARENT" not in os.environ:
    runpy.run_path(str(Path(__file__).parents[2] / "reference/sitecustomize.py"))
