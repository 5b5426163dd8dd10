"""Splits the program's arguments into paths, which a site may override, and other words. Pure."""
from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Callable

PATH, SETTINGS = "", "settings"     # in place of the digest of a value


def holds_settings(path: str) -> bool:
    """Returns whether it is code or settings, which all sites share. Data may come in shards."""
    return path.endswith((".py", ".sh", ".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".gin"))


def word_for(path: str) -> str:
    return SETTINGS if holds_settings(path) else PATH


def script_index(argv: Sequence[str]) -> int:
    """Finds the script or module. A site may put its own interpreter or container before it."""
    for index, word in enumerate(argv):
        if word.endswith(".py") or (index > 1 and argv[index - 1] == "-m"
                                    and os.path.basename(argv[index - 2]).startswith("python")):
            return index
    return 0


def _pairs(words: Sequence[str]) -> Iterator[tuple[str, str]]:
    option = ""
    for word, following in zip(words, [*words[1:], "--end"]):
        if given := re.fullmatch(r"([-+]*[A-Za-z][\w./@-]*)=(.*)", word):
            option = ""
            yield from ((given[1], value) for value in re.split(r"""[,\[\]'"]+""", given[2]))
        elif re.match(r"--?[A-Za-z]", word):
            option = word
            if re.match(r"--?[A-Za-z]|\+*[A-Za-z][\w./@-]*=", following):
                yield option, ""
        else:
            yield from ((option, value) for value in re.split(r"""[,\[\]'"]+""", word))


def values(argv: Sequence[str], exists: Callable[[str], bool]) -> dict[str, str]:
    """Names each value by its option and its number, so the order of the options is free."""
    index, seen, found = script_index(argv), Counter[str](), {}
    module = [argv[index]] * (index > 0 and not argv[index].endswith(".py"))
    # A shell gets its whole command as one word.
    words = [part for word in argv[index + 1:]
             for part in ([word] if exists(word.rpartition("=")[2]) else word.split())]
    for option, value in _pairs([*module, *words]):
        seen[option] += 1
        found[f"{option} {seen[option]}"] = value
    return found


def differing(own: Mapping[str, str], other: Mapping[str, str],
              digest: Callable[[str], str]) -> list[str]:
    """Returns own options that the other site lacks, or for which it has another word.

    Both map the values to their digests, or to word_for() of a path. `other` also has digests as
    its keys. One site alone may name a path of data, because the others may use the default.
    """
    def differs(value: str, there: str | None) -> bool:
        if there is None:
            return value != PATH
        return value != there and {PATH, SETTINGS}.isdisjoint([value, there])

    return list(dict.fromkeys(
        name.rpartition(" ")[0] or "a positional argument" for name, value in own.items()
        if differs(value, other.get(digest(name)))))
