"""Runs a script under PyTorch's torchrun, and compares it with the run that went before.

usage: python3 -m viaduct.loop.checks.torchrun_main ORDERS COMMAND...

ORDERS becomes VIADUCT_REHEARSAL of the ranks. cli/rehearsal/rehearse_torchrun.c reads result.json.
"""
from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path

import torch
from torch.distributed.elastic.multiprocessing.api import SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError

from ...common import plain_torchrun
from . import step_clock
from .torchrun_compare import compare, read_run, read_updates

ERROR_LINE = re.compile(r"^(?:\[rank\d+\]: )?([\w.]*(?:Error|Exception)\b.*)", re.MULTILINE)
ASKS_FOR_SITE = re.compile(rb"\.site\b|VIADUCT_SITE")
ERROR_CHARS = 300


def _start(folder: Path, ranks: int, command: Sequence[str]) -> str:
    """Returns why the script did not get through, or nothing."""
    if not torch.cuda.is_available():       # else Accelerate lets each rank train alone
        os.environ.setdefault("ACCELERATE_USE_CPU", "true")
    try:
        plain_torchrun.run(ranks, [f"--log-dir={folder}", "--", *command])
    except SignalException:
        return "the script did not get through its steps in time"
    except ChildFailedError as why:
        error = ERROR_LINE.search((folder / "terminal.txt").read_text(errors="replace"))
        return "the script fails: " + (
            error[1][:ERROR_CHARS] if error else f"exit code {why.get_first_failure()[1].exitcode}")
    return ""


def main(text: str, *command: str) -> None:
    orders = json.loads(text)
    folder, names = Path(orders["compare"]), orders["ranks"]
    os.environ["VIADUCT_REHEARSAL"] = text
    failure = _start(folder, len(names), command)
    if orders.get("timed"):
        (folder / "result.json").write_text(
            json.dumps(step_clock.summary(folder, len(names), failure)))
        return
    for path in folder.glob("*.gradients"):
        path.unlink()
    by_site = any(word.endswith(".py") and os.path.isfile(word)
                  and ASKS_FOR_SITE.search(Path(word).read_bytes()) for word in command)
    updates = {names[rank]: (found, read_updates(folder / f"{rank}.torchrun"))
               for rank, found in enumerate(read_run(folder, len(names)))}
    (folder / "result.json").write_text(json.dumps(compare(updates, failure, by_site)))


if __name__ == "__main__":
    main(*sys.argv[1:])
