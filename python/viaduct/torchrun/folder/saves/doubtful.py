"""Names the doubtful files of a copy, which has them as an extra state. No I/O.

Only a path in `--from` lifts the doubts about a save. A copy of a doubtful writer may hold half a
save, so its step names nothing that the user has checked.
"""
from __future__ import annotations

import json
from collections.abc import Container

from ..files import entries, names
from ..files.entries import LOG, Entry, Listing, Malformed

EXTRA = "doubtful"
CAUSE = ("its writer has failed or lives on beside the training, so it may belong to half a save. "
         "To prove later saves, name the file that each one writes last in checkpoint.marker")
AHEAD = 1 << 62     # as the step of a log whose version at the save is not known
AHEAD_CAUSE = "it may be newer than the save, and Viaduct lacks its version of that step"
_FOR_LOGS = ("If that file decides what the program trains on, write its content into each save "
             "instead. If not, name it in checkpoint.logs, and resume")
LATE_TEXT = ("the program has read {path}, and has added to it before its first step. So the lines "
             "that followed the save may list data that the save has not trained on. " + _FOR_LOGS)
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


def may_mislead(path: str, entry: Entry) -> bool:
    """Returns whether this is a log that a resume may go by."""
    return entry.kind == LOG and not (names.keeps_lines(path) or names.is_diagnostic(path))


def late_logs(copy: Listing, has_jobs: bool) -> dict[str, int]:
    """Returns the sizes of the logs that may have grown between the save and the next step.

    Such lines belong to the save, unless the program writes them before each step.
    has_jobs: the saves are written in the background, so their times show nothing.
    """
    saved_ns = max((entry.mtime_ns for entry in entries.saves(copy).values()), default=0)
    return {path: entry.size_bytes for path, entry in copy.items()
            if saved_ns and may_mislead(path, entry) and (has_jobs or entry.mtime_ns >= saved_ns)}


def stop_text(path: str, cause: str) -> str:
    return f"the program was about to read {path}, but {cause}. " + (
        _FOR_LOGS if cause == AHEAD_CAUSE else
        "Now choose a save that you know is whole, and resume with `--from` and its path")
