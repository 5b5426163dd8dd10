"""Decides which contents of a copy may arrive during the training, and in which order. No I/O.

Files may arrive late only if the copy's label has `can_wait`: all processes had the preloaded
library in the start that made it. A process without the library would wait for all files while the
other sites time out.

Without a hub, a permanent site fetches all files before the start. No copy counts as durable, or
goes to a store, until that site has it.

The run's last copy and a return to an earlier copy wait for all files. So does a drain of the last
site that has them. The export and the user read the last folder. After the drain, nobody could fill
the placeholders.
"""
from __future__ import annotations

import re
from collections.abc import Collection, Mapping

from ..files import entries, stored
from ..files.entries import FILE, Listing
from ..live.parts import SMALL_BYTES
from ..saves import resume

TRAINER_STATE = "trainer_state.json"
STATE_BYTES = 1 << 12   # the Trainer names its best save before its history
_BEST = re.compile(rb'"best_model_checkpoint": *"(?:[^"]*/)?([^"/]+)/?"')


def best_of(trainer_state: bytes) -> str:
    """Returns the name of the save that a Trainer would load at its end, or nothing."""
    found = _BEST.search(trainer_state[:STATE_BYTES])
    return found[1].decode(errors="replace") if found else ""


def contents(listing: Listing, extras: Mapping[str, str], logs: Collection[str] = (),
             best: str = "") -> list[str]:
    """Returns the contents that only large files from before the newest save have.

    The best model comes first. Then come the newer saves, because programs delete the older ones.
    """
    save = resume.newest(listing)
    old = {path: entry for path, entry in listing.items()
           if entry.kind == FILE and entry.size_bytes > SMALL_BYTES and entry.step < save.step
           and path not in logs and save.path not in (path, *entries.ancestors(path))}
    first = stored.needed({path: listing[path] for path in listing.keys() - old.keys()}, extras)
    paths = sorted(old, key=lambda path: (
        best not in path.split("/"), "best" not in path.lower(), -old[path].step, path))
    return [each for each in dict.fromkeys(old[path].content for path in paths)
            if each not in first]
