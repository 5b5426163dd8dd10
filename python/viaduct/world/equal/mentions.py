"""Finds the words in arguments, code and configuration files that may be paths. Pure."""
from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

# As in jobs/configuration.c.
CONFIGURATION = (".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".gin", ".jsonnet", ".jinja")
CODE = (".py", ".sh")
ARGUMENT, SETTING, LITERAL, IMPORT = range(4)
PATH_CHARS_MAX = 240

_PATH = re.compile(r"[\w~.*/][\w~.*/+@-]*")
_LITERAL = re.compile(r"""(["'])([^\s"']{1,240})\1""")
_IMPORT = re.compile(r"^[ \t]*(?:from +([\w.]+) +)?import +(\([^)]{0,4000}|.*)", re.MULTILINE)
_FIELD = re.compile(r"\$?\{[^{}]*\}|%\d*[ds]")
_SETTING = re.compile(r"""([\w~.*/+@-]+)(["']? ?[:=])?""")
_OUTPUT = re.compile(r"(?<![a-z])(out(put)?|log(ging)?|save|result|report|metric|cache|te?mp|work"
                     r"|scratch|run|exp|tensorboard|tb|wandb)s?(dir|file|path)?(?![a-z])", re.I)


class Mention(NamedTuple):
    path: str       # as written; it may have stars
    origin: int
    option: str = ""    # whose value it is

    @property
    def is_output(self) -> bool:
        """Tells by the names whether the program writes there. Outputs differ between sites."""
        if self.path.endswith((*CODE, ".yaml", ".yml", ".toml")):
            return bool(_OUTPUT.search(self.option)) and "conf" not in self.option
        return bool(_OUTPUT.search(f"{self.option} {os.path.basename(self.path)}"))


def _path(word: str, origin: int, option: str = "") -> Iterator[Mention]:
    letters = sum(map(str.isalpha, word[:PATH_CHARS_MAX]))
    if len(word) <= PATH_CHARS_MAX and letters > 2 * ("*" in word) and _PATH.fullmatch(word):
        yield Mention(os.path.normpath(word), origin, option)


def _module(name: str) -> Iterator[Mention]:
    dots = len(name) - len(name.lstrip("."))
    stem = "../" * (dots - 1) + name[dots:].replace(".", "/")
    if name[dots:] and name.partition(".")[0] != "viaduct" and "*" not in name:
        yield from _path(f"{stem}.py", IMPORT)
        yield from _path(f"{stem}/__init__.py", IMPORT)


def in_arguments(words: Sequence[str]) -> Iterator[Mention]:
    """Each value has its own `option`, by which sites with other paths compare it."""
    option, seen = "", Counter[str]()
    for word in words:
        name, equals, values = word.rpartition("=")
        if word.startswith("-") and not equals:
            option = word
            continue
        if option == "-m":
            yield from _module(word)
        name, option = name or option, ""
        for value in filter(None, re.split(r"""[,\[\]'"]|^@""", values)):
            seen[name] += 1
            if len(value) <= PATH_CHARS_MAX:
                yield Mention(os.path.normpath(value), ARGUMENT, f"{name[:80]} {seen[name]}")


def _in_python(text: str) -> Iterator[Mention]:
    for package, names in _IMPORT.findall(text):
        yield from _module(package)
        prefix = f"{package}." if package.strip(".") else package
        for name in re.findall(r"(?:^\(?|,)\s*([\w.]+)", names):
            yield from _module(prefix + name)
    for _, literal in _LITERAL.findall(text):
        yield from _path(_FIELD.sub("*", literal).removeprefix("*/"), LITERAL)


def _in_settings(text: str) -> Iterator[Mention]:
    option = ""
    for word, is_key in _SETTING.findall(text):
        if is_key or word.startswith("--"):
            option = word
        elif "/" in word or "." in word or re.search("dir|path|root|folder|data", option):
            yield from _path(word, SETTING, option)


def in_file(name: str, text: str) -> Iterator[Mention]:
    text = re.sub(r"(?m)(^|[ \t])#.*", "", text)
    return _in_python(text) if name.endswith(".py") else _in_settings(text)
