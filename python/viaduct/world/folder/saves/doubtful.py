"""Names the doubtful files of a copy, which has them as an extra state. No I/O."""
from __future__ import annotations

import json
from collections.abc import Container

from ..files import entries
from ..files.entries import Listing, Malformed

EXTRA = "doubtful"
CAUSE = ("its writer has failed or lives on beside the training, so it may belong to half a save. "
         "To prove such saves, name the file that each one writes last in checkpoint.marker")
AHEAD = 1 << 62     # as the step of a log whose version at the save is not known
AHEAD_CAUSE = ("it may be newer than the save, because the program has overwritten it since, or "
               "saves behind a queue. If it cannot change the training, name it in checkpoint.logs")
Causes = dict[str, str]     # by path


def encode(causes: Causes) -> bytes:
    return json.dumps(causes, sort_keys=True).encode()


def decode(data: bytes) -> Causes:
    causes = entries.loads(data)
    if not (isinstance(causes, dict) and all(
            entries.is_path(path) and isinstance(cause, str) for path, cause in causes.items())):
        raise Malformed("its doubtful files are not valid")
    return causes


def remaining(causes: Causes, before: Listing, now: Listing, judged: Container[str]) -> Causes:
    """Returns the doubts about those files of an earlier copy that the program has not replaced.

    judged: the files whose writers are known.
    """
    return {path: causes[path] for path, old in before.items()
            if path not in judged and (new := now.get(path))
            and (old.size_bytes, old.mtime_ns) == (new.size_bytes, new.mtime_ns)}


def stop_text(path: str, cause: str, step: int) -> str:
    return (f"the program was about to read {path}, but {cause}. If the save of step {step} is "
            f"whole, resume with `--from {step}`. Or choose a step that `viaduct ckpt ls` lists")
