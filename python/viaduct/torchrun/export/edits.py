"""What the export does about files that have changed since the run's version.

The run's own export reads the version, and `viaduct export` reads the disk. Nobody watches the
first, and an edited `forward` would still load the weights. A person starts the second in order to
mend an export.
"""
from __future__ import annotations

import contextlib
import os
import sys
import tempfile
from collections.abc import Iterator
from typing import Any, Callable

from ..version import imported, pinned, reading


def _copies(request: dict[str, Any], folder: str) -> dict[str, str]:
    if not request.get("script"):       # then none of the user's code runs
        return {}
    run, program = request["run"], request["program"]
    copies = pinned.pin(run, [program, *request["json_arguments"]], None, folder).edited
    script = os.path.realpath(request["script"])
    # A person may mend the export's own file until the end.
    if script != os.path.realpath(program) and not pinned.has_trained(run, script):
        copies.pop(script, None)
    return copies


def _of_disk(copies: dict[str, str], script: str) -> str:
    modules = {os.path.realpath(imported.file_of(each)) for each in list(sys.modules.values())}
    modules.add(os.path.realpath(script))
    used = [path for path in copies if path in modules or not path.endswith(".py")]
    return (f"{reading.named(used)} has changed since the training, and this export has used the "
            "files on the disk. So its model may compute something else") * bool(used)


def _of_version(used: set[str]) -> str:
    return (f"the export has read {reading.named(used)} as the run's version has it. To use the "
            "files that are on the disk now, run `viaduct export`") * bool(used)


@contextlib.contextmanager
def handled(request: dict[str, Any], above: str | None = None) -> Iterator[Callable[[], str]]:
    """Yields what gives the warning afterwards, or nothing. above: the place for the copies."""
    with tempfile.TemporaryDirectory(prefix="viaduct-export-", dir=above) as folder:
        copies = _copies(request, folder)
        if request.get("is_asked") or not copies:       # a person asks in order to mend it
            yield lambda: _of_disk(copies, request.get("script", ""))
        else:
            used = reading.install(copies)
            yield lambda: _of_version(used)
