"""Refuses a choice of weights if the user may have meant another save."""
from __future__ import annotations

import contextlib
from typing import Any

from ...compress.needs import ExportError
from . import choice, own_loading
from .source import Source


def _other_model(saved: choice.Saved, model: Any, source: Source, read: list[str]) -> str | None:
    other = source.later_model(saved)
    if read and not other:
        with contextlib.suppress(ExportError):      # the export itself needs none of these files
            other = own_loading.origin(model, read, source)
    return other


def settled(source: Source, options: dict[str, Any], has_steps: bool,
            read: list[str]) -> choice.Saved:
    """The save to export. options: of export(). read: the saves that export() has opened."""
    named, model = options.get("weights"), options.get("model")
    saved = source.choose(named, has_steps, () if model is None else model.state_dict())
    if named is None and (other := _other_model(saved, model, source, read)):
        way = (f'{{"weights": "{other}"}}' if source.is_readable(other) else
               f'the model that it has loaded from {other} with {{"weights": False}}')
        raise ExportError(f"the trained model may be {saved.path} or {other}. Let export.script "
                          f'return {{"weights": "{saved.path}"}}, or {way}')
    # A given model shows by itself whether the save is whole.
    if model is None and (part := choice.other_part(saved, source.files, source.groups_of,
                                                    source.are_equal)):
        raise ExportError(f"{saved.path} may be only a part of the model, because {part} has other "
                          f'weights. If it is whole, let export() also return {{"model": MODULE}}. '
                          f"{choice.JOIN_PARTS}")
    return saved
