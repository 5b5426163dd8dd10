"""Finds the numbers that belong to the model, in its save and in the files beside that."""
from __future__ import annotations

import posixpath
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from ...compress.needs import ExportError
from . import choice
from .saves import arrays, extras, tensors, words
from .saves.tensors import Tensor
from .source import NORMALIZER_BYTES_MAX, Source, naming

READ = (".json", ".pt", ".pth", ".bin", ".ckpt", ".tar", choice.SUFFIX, *arrays.SUFFIXES)
UNREAD_TEXT = ".csv", ".tsv", ".txt", ".yaml", ".yml"
DOUBTS_MAX = 8


class Beside(NamedTuple):
    extras: dict[str, Tensor]       # what belongs to the model, but not to its state
    left_out: list[str]             # as PATH or PATH:ENTRY


class OfFile(NamedTuple):
    numbers: dict[str, Tensor]      # for the export
    is_doubtful: bool               # it may have further ones
    is_partial: bool = False        # it also has measures or curves


def is_entry(name: str) -> bool:
    """Returns whether a name in `files` means an entry of the save."""
    return name.startswith(":")


def _has_results(path: str) -> bool:
    stem, suffix = posixpath.splitext(posixpath.basename(path))
    return suffix == ".json" and bool(words.RESULTS.search(stem)) and (
        not words.may_be_normalizer(stem))


def _of_file(source: Source, path: str, own: extras.Shapes,
             in_save: Collection[str]) -> OfFile:
    stem, suffix = posixpath.splitext(posixpath.basename(path))
    size_bytes, is_named = source.copy.entries[path].size_bytes, words.may_be_normalizer(stem)
    if size_bytes > NORMALIZER_BYTES_MAX:
        return OfFile({}, words.is_statistic(stem))
    if suffix in UNREAD_TEXT:
        return OfFile({}, words.is_statistic(stem) or (
            words.may_be_statistic(stem, False) and not words.is_of_log(stem, False)))
    has_results = _has_results(path)
    if not (is_named or has_results) and (suffix not in READ or words.is_of_training(stem)
                                          or choice.BESIDE.fullmatch(stem + suffix)):
        return OfFile({}, False)
    try:
        numbers = source.numbers_in(path)
        found = extras.of_results(stem, numbers) if has_results else extras.of_file(
            stem, numbers, own, in_save)
        tensors.check(found.tensors, size_bytes)
    except (ExportError, ValueError):
        return OfFile({}, suffix in arrays.SUFFIXES or words.is_statistic(stem))
    return OfFile(found.tensors, bool(found.doubtful), has_results or bool(found.logs))


def _chosen(saved: choice.Saved, doubtful: Mapping[str, Tensor], kept: Collection[str],
            named: Collection[str]) -> dict[str, Tensor]:
    chosen = {}
    for entry in (each[1:] for each in named if is_entry(each)):
        inside = [name for name in (*doubtful, *kept) if f"{name}.".startswith(f"{entry}.")]
        if not inside:
            raise ExportError(f"`files` of export.script names ':{entry}', but {saved.path} has no "
                              "such numbers that may belong to the model")
        chosen.update({name: doubtful[name] for name in inside if name in doubtful})
    return chosen


def beside(source: Source, saved: choice.Saved, taken: Mapping[str, Tensor], own: extras.Shapes,
           options: Mapping[str, Any]) -> Beside:
    """Collects the numbers beside the weights that belong to the model.

    taken: the weights, unless export() has loaded them. own: the shapes of the model. A doubt ends
    the export, unless the user has decided with `files`.
    """
    found = source.groups_of(saved.path)
    kept, rest, doubtful, logs = extras.beside(found, taken, own)
    in_save = extras.whole_names(found)
    kept.update(_chosen(saved, {**doubtful, **logs}, kept, options.get("files", ())))
    with naming(saved.path):
        tensors.check(kept, source.saved_bytes(saved.path))
    names = [name for name in doubtful if name not in kept]
    # The keys of a table may be people's names, so only its entry is named.
    rows = set(names) if len(names) > DOUBTS_MAX else words.of_tables([*doubtful, *logs])
    doubts = list(dict.fromkeys(":" + (name.partition(".")[0] if name in rows else name)
                                for name in names))
    entries = [*rest, *(name.partition(".")[0] for name in logs if name not in kept)]
    left_out = list(dict.fromkeys(
        saved.path + each for each in (*(f":{entry}" for entry in entries), *doubts)))
    for path in choice.left_out(saved, {path: each for path, each in source.files.items()
                                        if source.copy.entries[path].kind == "file"}):
        numbers, is_doubtful, is_partial = _of_file(source, path, own, in_save)
        # A report may repeat what the save has, and then the save's numbers count.
        repeated = numbers.keys() & kept.keys()
        if not all(map(words.shows_report, repeated)):
            numbers, is_doubtful = {}, True
        kept.update({name: each for name, each in numbers.items() if name not in repeated})
        doubts += [path] * is_doubtful
        left_out += [path] * bool(is_doubtful or repeated or is_partial or not numbers)
    if doubts and "files" not in options:
        listed = ", ".join(f'"{each}"' for each in doubts[:DOUBTS_MAX])
        raise ExportError(
            f"the numbers of {choice.counted(doubts, 150)} beside the weights of {saved.path} may "
            "belong to the model, as a normalizer does, or may be samples. To export them, let "
            f'export.script return {{"files": [{listed}]}}. To leave them out, let it return '
            '{"files": []}')
    return Beside(kept, left_out)
