"""Refuses a choice of weights if the user may have meant another save, or a part may be lost.

The shards that are left of a save look like a smaller model. So a save that lists no parts needs a
file from each rank, the record or the given model.
"""
from __future__ import annotations

import contextlib
from typing import Any

from ...compress.needs import ExportError
from . import choice, own_loading
from .saves import entries
from .source import Source, Weights
from .trained import Comparison


def _other_model(saved: choice.Saved, model: Any, source: Source, read: list[str]) -> str | None:
    other = source.later_model(saved)
    if read and not other:
        with contextlib.suppress(ExportError):      # the export itself needs none of these files
            other = own_loading.origin(model, read, source)
    return other


def settled(source: Source, options: dict[str, Any], has_steps: bool,
            read: list[str]) -> choice.Saved:
    """Chooses the save to export. options: of export(). read: the saves that it has opened."""
    named, model = options.get("weights"), options.get("model")
    saved = source.choose(named, has_steps, () if model is None else model.state_dict())
    if named is None and (other := _other_model(saved, model, source, read)):
        way = (f'{{"weights": "{other}"}}' if source.is_readable(other) else
               f'the model that it has loaded from {other} with {{"weights": False}}')
        raise ExportError(f"the trained model may be {saved.path} or {other}. Let export.script "
                          f'return {{"weights": "{saved.path}"}}, or {way}')
    if named is None and (stray := source.stray_part(saved)):
        raise ExportError(f"{stray} is later than {saved.path}, but the file that lists the parts "
                          "of its save is missing. To export the earlier save, let export.script "
                          f'return {{"weights": "{saved.path}"}}')
    # A given model shows by itself whether the save is whole.
    if model is None and (part := choice.other_part(saved, source.files, source.groups_of,
                                                    source.are_equal)):
        raise ExportError(f"{saved.path} may be only a part of the model, because {part} has other "
                          f'weights. If it is whole, let export() also return {{"model": MODULE}}. '
                          f"{choice.JOIN_PARTS}")
    return saved


def whole_weights(source: Source, saved: choice.Saved, options: dict[str, Any]) -> Weights:
    """Returns the weights, if the files, the given model or the record show that they are whole."""
    weights = source.weights(saved, entries.layout_of(options.get("model")))
    if "model" not in options and not source.shows_whole(saved):
        comparison = Comparison.of(source.copy, saved, options)
        comparison.of_shapes(weights.shapes, lambda: source.settings(saved, "config.json"))
        if not comparison.has_all_shapes:
            raise ExportError(
                f"a file of the save {saved.path} may be missing: no file lists its parts, and no "
                "record of the model that trained shows that it is whole. If it is whole, let "
                f'export.script return {{"model": MODULE}}. {choice.JOIN_PARTS}')
    return weights
