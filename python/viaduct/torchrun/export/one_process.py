"""export() runs without the ranks and the arguments of the training. This tells the user so."""
from __future__ import annotations

import contextlib
import os
import re
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Any, Callable

from ...compress.needs import ExportError

# With these, export() could take only one rank's part of the data, which is then divided again.
OF_A_RANK = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_RANK",
             "GROUP_WORLD_SIZE", "ROLE_RANK", "ROLE_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
_NO_GROUP = re.compile(r"process group has not been initialized|env:// rendezvous")
DEFAULTS = ("export.script has parsed the command line, which lacks the arguments of the training. "
            "So the model and the data may be those of the defaults. To give the arguments, begin "
            'that file with a line such as sys.argv[1:] = ["--width", "32"]')


@contextlib.contextmanager
def without_ranks() -> Iterator[None]:
    """Turns errors for lack of ranks into ones that the trial knows to recur after the training."""
    try:
        yield
    except (KeyError, ValueError, RuntimeError) as why:
        is_variable = isinstance(why, KeyError) and str(why).strip("'") in OF_A_RANK
        if not (is_variable or _NO_GROUP.search(str(why))):
            raise
        traceback.print_exc()
        raise ExportError(
            "export.script runs without a process group, and without variables such as RANK. "
            "Return all the data without a DistributedSampler, and the model without DDP. If the "
            'file imports your program, move such code below `if __name__ == "__main__":`'
        ) from why


@contextlib.contextmanager
def hidden_ranks() -> Iterator[None]:
    hidden = {name: os.environ.pop(name) for name in OF_A_RANK if name in os.environ}
    try:
        yield
    finally:
        os.environ.update(hidden)


def _is_import_of_library(frame: FrameType) -> bool:
    """Returns whether the frame is the import of a library.

    Such code may copy the command line into a help text. A parser is a function.
    """
    name = frame.f_globals.get("__package__") or ""
    folders = Path(frame.f_code.co_filename).parents
    depth = name.count(".") + bool(name)
    return frame.f_code.co_name == "<module>" and depth < len(folders) and any(
        folders[depth].glob("*.dist-info"))


class _Arguments(list[str]):
    """A sys.argv that notes an empty read of [1:], with which argparse and click begin."""

    gave_none = False

    def __getitem__(self, index: Any) -> Any:
        if index == slice(1, None) and len(self) == 1:
            self.gave_none |= not _is_import_of_library(sys._getframe(1))
        return super().__getitem__(index)


@contextlib.contextmanager
def watched_arguments(request: dict[str, Any]) -> Iterator[Callable[[], str]]:
    """Yields what gives the warning afterwards, or nothing.

    worker.args cannot stand in: they may be a launcher's, or unknown to the script's own parser.
    """
    # A shell script may have the arguments in its text.
    had_some = request.get("has_arguments") or not request.get("program", "").endswith(".py")
    sys.argv = watched = _Arguments(sys.argv)
    try:
        yield lambda: DEFAULTS * bool(had_some and watched.gave_none)
    finally:
        sys.argv = list(sys.argv)
