"""Finds a word of resume_args that names one save for good. The first restart works with it."""
from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple


class Pinned(NamedTuple):
    word: str
    pattern: str    # the word that would name the newest save
    newer: str      # a later save; empty if only the name suggests that one will come


def _paths(words: Sequence[str], working: str, root: str) -> Iterator[tuple[str, str]]:
    """Splits each word that leads into the folder, at the end of the folder's path."""
    for word in words:
        for begin in sorted({0, word.find("=") + 1}, reverse=True):
            for end in range(begin, len(word)):
                if (end == begin or word[end - 1] == "/") and root == os.path.realpath(
                        os.path.join(working, word[begin:end])):
                    yield word[:end], word[end:].rstrip("/")


def _matches(expression: str, paths: Collection[str]) -> list[str]:
    return [found[0] for path in paths if (found := re.match(rf"{expression}(?!\d)", path))]


def find(words: Sequence[str], working: str, root: str, step: int,
         later: Collection[str]) -> Pinned | None:
    """Judges the words by `later`, the files saved in `root` since a restart from `step`."""
    if any("*" in word for word in words):
        return None
    for head, path in _paths(words, working, root):
        if _matches(re.escape(path), later):
            continue
        parts = re.split(r"\d+", path)
        newer = _matches(r"\d+".join(map(re.escape, parts)), later)
        has_count = re.search(rf"((step|epoch|iter)[-_=]?\d|[-_=/]0*{step}(?![^\W_]))[^/]*$",
                              f"/{path}")
        if newer or (has_count and not re.match(r"-|\d+$", path)):     # these may be no paths
            return Pinned(head + path, head + "*".join(parts), max(newer, default=""))
    return None
