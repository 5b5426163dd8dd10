"""The first value that differs beyond rounding between a run and plain torchrun.

Settings, weights and gradients decide. Inputs and losses may differ without harm, so they are named
only as the cause of other gradients.

A gradient's error is relative to at least a part of the whole gradient's norm. The gradient of a
bias before batch norm, for example, consists only of rounding errors.
"""
from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypedDict

from ...common.rehearsal.compare import COARSE, FINE, error_of, texts_of
from ...common.rehearsal.files import read_lines

OF_SETTINGS = 1e-5      # the allowed relative error
NOISE_SHARE = 0.1       # of the whole gradient's norm: a smaller tensor may be rounding errors only
KINDS = ("setting", "weight", "input", "loss", "gradient")      # causes before their effects


class Update(TypedDict):
    """What a rank records when an optimizer is about to change the weights."""

    step: int
    pid: int
    joined: bool        # False for a Trainer or Accelerate under torchrun
    place: list[int]    # among the ranks with different samples, and their number
    devices: list[str]
    coarse: bool
    names: list[str]
    shapes: list[list[int]]
    settings: dict[str, float]
    inputs: dict[str, str]
    losses: list[float]
    weights: list[list[float]]      # sketches; empty when too many gradients have been kept
    gradients: list[list[float]]


class Difference(NamedTuple):
    kind: str
    name: str
    torchrun: str
    found: str


def read_run(folder: Path, ranks: int) -> list[list[Update]]:
    """Each rank's updates over the sites, up to a restart: that repeats a step, and may differ."""
    found = [read_lines(folder / f"{rank}.sites") for rank in range(ranks)]
    restart = min((each["step"] for own in found for each in own if each["pid"] != own[0]["pid"]),
                  default=math.inf)
    return [[each for each in own if each["step"] < restart] for own in found]


def _differences(found: Update, plain: Update) -> Iterator[Difference]:
    allowed = COARSE if found["coarse"] or plain["coarse"] else FINE
    for name, value in found["settings"].items():
        if error_of([value], [other := plain["settings"].get(name, value)]) > OF_SETTINGS:
            yield Difference("setting", name, *texts_of([other], [value], digits=9))
    for name, text in found["inputs"].items():
        if plain["inputs"].get(name, text) != text:
            yield Difference("input", name, plain["inputs"][name], text)
    for value, other in zip(found["losses"], plain["losses"]):
        if error_of([value], [other]) > allowed:
            yield Difference("loss", "the loss", *texts_of([other], [value]))
    if found["shapes"] != plain["shapes"]:
        return
    for name, expected, tensor in zip(found["names"], plain["weights"], found["weights"]):
        if error_of(expected, tensor) > allowed:
            yield Difference("weight", f"the weight {name}", *texts_of(expected, tensor))
    floor = NOISE_SHARE * math.hypot(*(each[0] for each in plain["gradients"]))
    for name, expected, tensor in zip(found["names"], plain["gradients"], found["gradients"]):
        if error_of(expected, tensor, floor) > allowed:
            yield Difference("gradient", f"the gradient of {name}", *texts_of(expected, tensor))


def _doubt(pairs: Sequence[tuple[Update, Update]], kinds: set[str], by_site: bool) -> str:
    """Why the tensors of a right script may differ from this update on; or nothing."""
    for found, plain in pairs:
        if (found["shapes"], found["devices"]) != (plain["shapes"], plain["devices"]):
            return "a rank trains other parameters, or on another kind of device"
    if "gradient" in kinds and "input" in kinds:
        if not pairs[0][1]["joined"]:
            return ("the model gets other inputs or random numbers. With this framework, that is "
                    "normal for random data, for shards, and without a seed")
        if by_site:
            return "the model gets other inputs, and the script asks for its site"
    return ""


def _differs(step: int, rank: str, first: Difference) -> dict[str, Any]:
    return {"verdict": "differs", "difference": {"step": step, "rank": rank, **first._asdict()}}


def compare(ranks: Mapping[str, tuple[list[Update], list[Update]]], failure: str = "",
            by_site: bool = False) -> dict[str, Any]:
    """The field `torchrun` of the verdict.

    ranks: the updates in the run and under torchrun. failure: why torchrun ended early.
    """
    doubt, steps = "", 0
    for pairs in zip(*itertools.starmap(zip, ranks.values())):
        if any(found["place"] != plain["place"] for found, plain in pairs):
            return {"verdict": "unknown", "why": "under torchrun, the script divides the samples "
                                                 "among its ranks in another way"}
        step = pairs[0][0]["step"]
        every = [(rank, each) for rank, pair in zip(ranks, pairs) for each in _differences(*pair)]
        kinds = {each.kind for _, each in every}
        if not doubt and (why := _doubt(pairs, kinds, by_site)):
            doubt = f"the settings agree, but from step {step} on {why}"
        if "setting" in kinds or (not doubt and kinds & {"weight", "gradient"}):
            return _differs(step, *min(every, key=lambda pair: KINDS.index(pair[1].kind)))
        steps = step if pairs[0][0]["gradients"] else steps
    for rank, (found, plain) in ranks.items():
        if len(plain) < len(found) and (failure or not plain):
            return {"verdict": "unknown",
                    "why": f"under torchrun, {failure or 'the script makes no step'}"}
        if len(plain) < len(found) and not doubt:
            return _differs(found[len(plain)]["step"], rank, Difference(
                "setting", "the number of updates", str(len(plain)), f"at least {len(found)}"))
    if doubt or not steps:
        return {"verdict": "unknown", "why": doubt or "no update of the weights was recorded"}
    return {"verdict": "same", "steps": steps}
