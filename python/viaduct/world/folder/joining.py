"""Joins the lines that ranks at several sites have appended to one log."""
from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from . import disk, names
from .entries import LOG, Entry
from .union import Claims

BYTES_MAX = 1 << 24     # that a site offers in one delivery


def candidates(claims: Claims) -> list[str]:
    """Logs that several sites have changed, and not alike."""
    return [path for path, by_site in claims.items()
            if not path.endswith((".json", ".yaml", ".yml", ".toml"))   # two halves are no document
            and all(entry.has_bytes for entry in by_site.values())
            and len({entry.content for entry in by_site.values()}) > 1
            and (names.is_log(path) or any(entry.kind == LOG for entry in by_site.values()))]


def offer(root: Path, path: str, now: Entry, before: Entry, bytes_max: int) -> list[str] | None:
    """The hash of what the log had, and its further lines. None: it was written in another way."""
    if not 0 <= now.size_bytes - before.size_bytes <= bytes_max or not disk.begins_with(
            root, path, before):
        return None
    with open(root / path, "rb") as file:
        file.seek(before.size_bytes)
        lines = file.read(now.size_bytes - before.size_bytes)
    is_text = lines[-1:] in (b"", b"\n") and b"\0" not in lines
    return [before.content, lines.decode("latin-1")] if is_text else None


def further_lines(path: str, offers: Sequence[list[str] | None]) -> bytes | None:
    """What the first of these sites appends. None: the logs cannot be joined."""
    given = list(filter(None, offers))
    if len(given) < len(offers) or len({each[0] for each in given}) > 1:
        return None
    first, *others = given
    rows = sorted(first[1].splitlines())
    if not first[0] and any(sorted(each[1].splitlines()) == rows for each in others):
        return None     # each site has written the whole file, in its own order
    # Each site has found no table, and begun one.
    header = "" if first[0] or not path.endswith((".csv", ".tsv")) else (
        first[1][:first[1].find("\n") + 1])
    return "".join(each[1].removeprefix(header) for each in others).encode("latin-1")
