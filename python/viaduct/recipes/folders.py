"""Takes the folder of a program without a recipe from the names of its options.

A name is only a hint, and Viaduct sets files of checkpoint.folder aside at a restart. So a name
that may also mean an input counts only if its folder is new, and a tie gives no folder at all.
"""
from __future__ import annotations

import contextlib
import itertools
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from . import options
from .values import Unreadable, path_of

DEPTH_MAX, KEYS_MAX = 3, 10000      # of a configuration file, whose aliases may form a cycle
_DIR = "_?(dir|directory|folder|path|root)"
# The best first. Each says whether its folder may also be one that the program only reads.
_NAMES = (
    (f"(checkpoints?|ckpts?|model)_(save|out|output){_DIR}|save_(checkpoints?|ckpts?|model){_DIR}",
     False),
    (f"(checkpoints?|ckpts?){_DIR}|dirpath", True),
    (f"(save|out|output|outputs|dump){_DIR}|output|out", False),
    (f"(work|working|run|exp|experiment|results?){_DIR}|default_root_dir", False),
    (f"model{_DIR}|logs?{_DIR}|logs", True))
# Below these, `save_dir` and the like are not the place of the saves.
_OTHERS = re.compile(r"logger|wandb|tensorboard|mlflow|profil|data|token|cache|eval|export|sweep")
_FILE = re.compile(r"\.[a-z][a-z0-9]{0,10}$")


class Found(NamedTuple):
    folder: str
    source: str     # the option or the key, for the user


def _of_arguments(args: Sequence[str]) -> Iterator[tuple[str, Any]]:
    yield from options.pairs(args)
    for word in args:       # as Hydra and ultralytics take them
        name, equals, value = word.partition("=")
        if equals and not name.startswith("-"):
            yield name, value


def _flat(settings: dict[Any, Any], above: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in settings.items():
        if isinstance(value, dict) and above.count(".") < DEPTH_MAX:
            yield from _flat(value, f"{above}{key}.")
        else:
            yield f"{above}{key}", value


def _of_files(args: Sequence[str]) -> Iterator[tuple[str, Any]]:
    for path in (word.rpartition("=")[2] for word in args):
        if path.endswith((".yaml", ".yml", ".json")):
            with contextlib.suppress(Unreadable, OSError, ValueError, RecursionError):
                yield from itertools.islice(_flat(options.configuration(path)), KEYS_MAX)


def _is_new(folder: str) -> bool:
    try:
        return not os.listdir(folder)
    except OSError:
        return not os.path.lexists(folder)


def _rank(name: str, folder: str) -> int | None:
    *above, last = name.lstrip("-+").lower().replace("-", "_").split(".")
    if last in ("dir", "folder", "path") and above:     # hydra.run.dir, checkpoint.folder
        last = f"{above.pop()}_{last}"
    if any(map(_OTHERS.search, above)) or _FILE.search(folder) or os.path.isfile(folder):
        return None
    for rank, (names, may_be_input) in enumerate(_NAMES):
        if re.fullmatch(names, last):
            # A model's path that is not there is the name of a model on a hub.
            is_input = may_be_input and (last.endswith("_path") or not _is_new(folder))
            return None if is_input else rank
    return None


def _best(pairs: Iterator[tuple[str, Any]]) -> list[Found]:
    """Returns the folders with the best kind of name. An option's last value counts."""
    ranked = {}
    for name, value in dict(pairs).items():
        folder = path_of(value) if isinstance(options.typed(value), str) else ""
        if folder and not re.search(r"[{}%*$]|^none$", folder, re.IGNORECASE) and (
                not Path.cwd().is_relative_to(Path(folder).resolve())
                and (rank := _rank(name, folder)) is not None):
            ranked[Found(folder, name)] = rank
    best = [each for each, rank in ranked.items() if rank == min(ranked.values())]
    # `--output_dir out --checkpoint_dir out/saves`: the outer folder also has the logs.
    outer = [each for each in ranked
             if all(Path(inner.folder).is_relative_to(each.folder) for inner in best)]
    return sorted(outer, key=lambda each: len(each.folder))[:1] or best


def of_command(args: Sequence[str]) -> Found | None:
    """The arguments override their configuration files."""
    found = _best(_of_arguments(args)) or _best(_of_files(args))
    return found[0] if len(found) == 1 else None
