"""Keeps a restarted script from saving untrained weights between two of its loops."""
from __future__ import annotations

import linecache
import re
from collections.abc import Iterable
from types import FrameType
from typing import Any

import torch

from ... import patches
from ...errors import TrainingError
from .rehearsal_values import script_frames

STATE_DICT = "torch.nn.modules.module:Module.state_dict"
SAVES = re.compile(r"^[^#]*\b(save|save_file|save_model|save_pretrained|save_state)\(")


def _saving_line() -> FrameType | None:
    """The script's call of a saver that this state_dict() belongs to, also as an argument."""
    for frame in script_frames():
        for number in range(frame.f_lineno, 0, -1):
            text = linecache.getline(frame.f_code.co_filename, number)
            if SAVES.match(text):
                return frame
            before = linecache.getline(frame.f_code.co_filename, number - 1).rstrip()
            if not before.endswith(("(", "{", "[", ",")):      # the statement begins here
                break
    return None


class SkippedLoop:
    """From a loop that a restart skips to the next loop, the model has its first weights."""

    def __init__(self, trained: Iterable[torch.Tensor]) -> None:
        self._trained = set(map(id, trained))
        self._original: Any = None
        patches.replace(STATE_DICT, self._watched)

    def _watched(self, original: Any) -> Any:
        self._original = original

        def state_dict(module: torch.nn.Module, *given: object, **options: object) -> Any:
            self._check(module)
            return original(module, *given, **options)

        return state_dict

    def _check(self, module: torch.nn.Module) -> None:
        if not self._trained.isdisjoint(map(id, module.parameters(recurse=False))) and (
                frame := _saving_line()):
            raise TrainingError(
                f"line {frame.f_lineno} of {frame.f_code.co_filename} saves the model between two "
                "loops. After this restart the model is untrained there, and would replace the "
                "file that the first loop has led to. Remove that line, or move it to the end of "
                "the first loop's body. Then resume the run.")

    def close(self) -> None:
        patches.replace(STATE_DICT, lambda _: self._original)
