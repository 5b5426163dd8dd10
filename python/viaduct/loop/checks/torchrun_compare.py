"""The first value that differs beyond rounding between a run and plain torchrun.

Settings, weights and gradients decide. Inputs and losses may differ without harm, so they are named
only as the cause of other gradients.

A gradient's error is relative to at least a part of the whole gradient's norm. The gradient of a
bias before batch norm, for example, consists only of rounding errors.
"""
from __future__ import annotations

import itertools
import json
import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypedDict

# Relative errors. The coarse one is for 16-bit types, and for GPUs and FSDP, which may hide them.
FINE, COARSE, OF_SETTINGS = 1e-4, 3e-2, 1e-5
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
    found: str
    torchrun: str


def read_updates(path: Path) -> list[Update]:
    """A kill may have torn the last line."""
    return list(map(json.loads, path.read_text().split("\n")[:-1])) if path.exists() else []


def read_run(folder: Path, ranks: int) -> list[list[Update]]:
    """Each rank's updates over the sites, up to a restart: that repeats a step, and may differ."""
    found = [read_updates(folder / f"{rank}.sites") for rank in range(ranks)]
    restart = min((each["step"] for own in found for each in own if each["pid"] != own[0]["pid"]),
                  default=math.inf)
    return [[each for each in own if each["step"] < restart] for own in found]


def _are_apart(one: Sequence[float], other: Sequence[float], error: float,
               floor: float = 0.0) -> bool:
    """Of two numbers or sketches, whose first element is their size."""
    if not math.isfinite(one[0]) or not math.isfinite(other[0]):
        return math.isfinite(one[0]) or math.isfinite(other[0])
    return math.dist(one, other) > error * max(abs(one[0]), abs(other[0]), floor)


def _tensors(kind: str, names: Sequence[str], found: Sequence[list[float]],
             plain: Sequence[list[float]], error: float) -> Iterator[Difference]:
    floor = NOISE_SHARE * math.hypot(*(each[0] for each in plain)) if kind == "gradient" else 0.0
    for name, one, other in zip(names, found, plain):
        if _are_apart(one, other, error, floor):
            yield Difference(
                kind, f"the gradient of {name}" if kind == "gradient" else f"the weight {name}",
                f"norm {one[0]:.6g}, at a distance of about {math.dist(one[1:], other[1:]):.2g}",
                f"norm {other[0]:.6g}")


def _differences(found: Update, plain: Update) -> Iterator[Difference]:
    error = COARSE if found["coarse"] or plain["coarse"] else FINE
    for name, value in found["settings"].items():
        if _are_apart([value], [other := plain["settings"].get(name, value)], OF_SETTINGS):
            yield Difference("setting", name, f"{value:.9g}", f"{other:.9g}")
    for name, text in found["inputs"].items():
        if plain["inputs"].get(name, text) != text:
            yield Difference("input", name, text, plain["inputs"][name])
    for value, other in zip(found["losses"], plain["losses"]):
        if _are_apart([value], [other], error):
            yield Difference("loss", "the loss", f"{value:.6g}", f"{other:.6g}")
    if found["shapes"] == plain["shapes"]:
        yield from _tensors("weight", found["names"], found["weights"], plain["weights"], error)
        yield from _tensors("gradient", found["names"], found["gradients"], plain["gradients"],
                            error)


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
                "setting", "the number of updates", f"at least {len(found)}", str(len(plain))))
    if doubt or not steps:
        return {"verdict": "unknown", "why": doubt or "no update of the weights was recorded"}
    return {"verdict": "same", "steps": steps}
