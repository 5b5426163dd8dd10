"""What a Trainer and its callbacks must remember through a restart."""
from __future__ import annotations

import collections
import copy
import io
import json
import numbers
import time
import zlib
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

import numpy
import torch

from ..held import Held, numbers_of
from ..torch_objects import is_stateful
from ..world import to_json, world

if TYPE_CHECKING:
    from transformers import Trainer, TrainerCallback

COUNTERS = ("epoch", "global_step", "num_input_tokens_seen", "total_flos", "best_metric",
            "best_global_step", "best_model_checkpoint")
BLOCK_LOGS = 500    # older entries of log_history are in compressed blocks
MAX_BLOCKS = 100    # each seal copies them, so steps would get slower and slower
NOT_STATE = ("train_dataset", "eval_dataset", "is_in_train", "_signature_columns",
             "model_preparation_time", "_viaduct")
# These show or upload values, and hold nothing that the training depends on.
DISPLAYS = ("transformers.integrations", "transformers.utils.notebook", "ProgressCallback",
            "viaduct.")
SEQUENCES = (list, tuple, set, collections.deque)
MAPPINGS = (dict, collections.OrderedDict, collections.defaultdict, collections.Counter)
ARRAYS = (torch.Tensor, numpy.ndarray)
DEPTH = 8


def _leaves(value: object, depth: int = 0) -> Iterator[Any]:
    if depth < DEPTH and type(value) in SEQUENCES + MAPPINGS and isinstance(value, Iterable):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _leaves(item, depth + 1)
    else:
        yield value


def _kind(value: object) -> str:
    """"values", "arrays", or "other" for what cannot be saved."""
    kind = "values"
    for leaf in _leaves(value):
        if type(leaf) in ARRAYS:
            kind = "arrays"
        elif not (leaf is None or type(leaf) is str or isinstance(leaf, numbers.Number)):
            return "other"
    return kind


class Attributes:
    """Those of an object that are plain values and have changed since the training began.

    Its settings thus stay the script's, and may differ after a resume.
    """

    def __init__(self, owner: object) -> None:
        self._owner = owner
        self._first = {name: copy.deepcopy(value) for name, value in vars(owner).items()
                       if name not in NOT_STATE and _kind(value) == "values"}

    def state_dict(self) -> dict[str, Any]:
        changed = {}
        for name, value in vars(self._owner).items():
            kind = "other" if name in NOT_STATE else _kind(value)
            if kind == "arrays" or (kind == "values" and (
                    name not in self._first or self._first[name] != value)):
                self._first.pop(name, None)
                changed[name] = value
        return changed

    def kept_objects(self) -> list[object]:
        """A restart need not name their plain attributes."""
        return [self._owner]

    def parts(self) -> Iterator[tuple[str, Any]]:
        """For the residency guard."""
        yield from self.state_dict().items()

    def load_state_dict(self, state: dict[str, object]) -> None:
        for name, value in state.items():
            self._first.pop(name, None)
            present = getattr(self._owner, name, None)
            if type(present) is list and type(value) is list:     # the script may hold it too
                present[:] = value
            else:
                setattr(self._owner, name, value)


def _entries(kept: str | bytes) -> list[Any]:
    """Of one entry's JSON, or of a block."""
    text = kept if isinstance(kept, str) else zlib.decompress(kept).decode()
    return list(json.loads(f"[{text}]"))


class Progress:
    """The Trainer's counters and logs. After end() they stay as the loop left them."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer, self._attributes = trainer, Attributes(trainer)
        self._history: list[str] = []       # as JSON: a seal copies strings much faster
        self._blocks: list[bytes] = []      # the entries before those
        self._first = 0     # where the blocks begin in log_history
        self._lost = 0      # by restarts
        self._checked: set[str | bytes] = set()     # of the history, by the residency guard
        self._held: Held | None = None
        self._began_s = time.monotonic()
        self.earlier_s = 0.0        # of training, before this process
        self._ended: dict[str, Any] | None = None
        self.max_steps: int = trainer.state.max_steps       # when the state was saved
        self.epochs: float = trainer.args.num_train_epochs      # likewise
        self.ended = False
        self.writes = False     # this site writes into output_dir

    def hold(self) -> None:
        """After on_train_begin, in which callbacks make their meters. Those may have samples."""
        trainer = self._trainer
        lists = [key for key, value in vars(trainer.args).items()
                 if type(value) is list and world().hooks.guard]
        self._held = Held(
            {} if world().hooks.guard else {"trainer": trainer, **named_callbacks(trainer)},
            {"args": numbers_of(trainer.args, but=("max_steps", "num_train_epochs", *lists)),
             "state": (trainer.state, ("logging_steps", "eval_steps", "save_steps"))})

    def kept_objects(self) -> list[object]:
        return [self._trainer, *(self._held.kept_objects() if self._held else ())]

    def end(self) -> None:
        self.ended, self._ended = True, None
        self._ended = {key: value if key == "held" else copy.deepcopy(value)
                       for key, value in self.state_dict().items()}

    def state_dict(self) -> dict[str, Any]:
        if self._ended:
            return self._ended
        state = self._trainer.state
        self._follow_logs(state.log_history)
        return {"counters": json.loads(to_json({name: getattr(state, name) for name in COUNTERS})),
                "history": list(self._history), "attributes": self._attributes.state_dict(),
                "lost_logs": self._lost + self._first, "blocks": b"".join(self._blocks),
                "block_bytes": list(map(len, self._blocks)),
                "held": self._held.save() if self._held else {},
                "runtime_s": self.earlier_s + time.monotonic() - self._began_s,
                "epochs": self._trainer.args.num_train_epochs,
                "max_steps": state.max_steps, "ended": self.ended, "writes": self.writes}

    def parts(self) -> Iterator[tuple[str, Any]]:
        """For the residency guard."""
        saved = self.state_dict()
        yield from saved["attributes"].items()
        present = {*saved["history"], *self._blocks}
        for entries in present - self._checked:
            yield from (("log_history", entry) for entry in _entries(entries))
        self._checked = present

    def _follow_logs(self, logs: list[object]) -> None:
        """The last known entry is taken again, because a callback may have added to it."""
        older = self._first + BLOCK_LOGS * len(self._blocks)
        if len(logs) < older + len(self._history):      # a callback has cut it
            self._blocks, self._history, self._first, older = [], [], 0, 0
        del self._history[-1:]
        self._history += map(to_json, logs[older + len(self._history):])
        while len(self._history) > BLOCK_LOGS:
            self._blocks.append(zlib.compress(",".join(self._history[:BLOCK_LOGS]).encode()))
            del self._history[:BLOCK_LOGS]
        self._first += BLOCK_LOGS * len(self._blocks[:-MAX_BLOCKS])
        del self._blocks[:-MAX_BLOCKS]

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        state = self._trainer.state
        for name in COUNTERS:
            setattr(state, name, saved["counters"][name])
        self._history, self._first = list(saved["history"]), 0
        blocks = io.BytesIO(saved.get("blocks", b""))
        self._blocks = [blocks.read(size_bytes) for size_bytes in saved.get("block_bytes", ())]
        self._lost = saved.get("lost_logs", 0)
        if self._lost:
            world().hooks.notice("log_history_cut", (
                f"after a restart, trainer.state.log_history lacks its first {self._lost} entries. "
                "metrics.jsonl of the run has all steps"))
        kept: list[str | bytes] = [*self._blocks, *self._history]
        state.log_history[:] = [entry for each in kept for entry in _entries(each)]
        self.earlier_s = saved.get("runtime_s", 0.0)
        if self._held:
            self._held.load(saved.get("held", {}))
        self._attributes.load_state_dict(saved["attributes"])
        self.max_steps, self.ended = saved["max_steps"], saved["ended"]
        self.epochs = saved.get("epochs", self.epochs)
        if self.ended:      # else this start has chosen, and the state may be another site's
            self.writes = saved["writes"]


def named_callbacks(trainer: Trainer) -> dict[str, Any]:
    """By names that do not depend on the displays, which may differ between sites."""
    found: dict[str, Any] = {}
    for callback in trainer.callback_handler.callbacks:
        kind = type(callback)
        if not any(word in f"{kind.__module__}.{kind.__name__}" for word in DISPLAYS) and (
                kind.__module__ != "transformers.trainer_callback" or vars(callback)):
            name = f"callback/{kind.__name__}"
            while name in found:
                name += "'"
            found[name] = callback
    return found


def held_by(callback: TrainerCallback, trainer: Trainer) -> dict[str, Any]:
    """The modules and other objects with state_dict() that a callback has of its own."""
    others = trainer.model, trainer.model_wrapped, trainer.optimizer, trainer.lr_scheduler
    return {name: value for name, value in vars(callback).items()
            if is_stateful(value) and not any(value is other for other in others)}


def _copy(tensor: torch.Tensor) -> torch.Tensor:
    is_dtensor = hasattr(tensor, "placements")
    return tensor.detach().to(tensor.device if is_dtensor else "cpu", copy=True)


class Best:
    """The trained tensors of the best checkpoint. A site may lack its files, or have come later."""

    def __init__(self, model: torch.nn.Module) -> None:
        self._model = model
        self._tensors: dict[str, torch.Tensor] = {}

    def _live(self) -> dict[str, torch.Tensor]:
        return {**dict(self._model.named_parameters()), **dict(self._model.named_buffers())}

    def keep(self) -> None:
        saved = self._model.state_dict().keys()
        self._tensors = {name: _copy(tensor) for name, tensor in self._live().items()
                         if tensor.requires_grad or (
                             name in saved and not isinstance(tensor, torch.nn.Parameter))}

    def add_thawed(self) -> None:
        """Before a step: a layer that was frozen still has the values of the best checkpoint."""
        for name, parameter in self._model.named_parameters() if self._tensors else ():
            if parameter.requires_grad and name not in self._tensors:
                self._tensors[name] = _copy(parameter)

    @torch.no_grad()
    def load(self) -> None:
        live = self._live()
        for name, tensor in self._tensors.items():
            live[name].copy_(tensor)

    def state_dict(self) -> dict[str, torch.Tensor]:
        return self._tensors

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        self._tensors = dict(state)
