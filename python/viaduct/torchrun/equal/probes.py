"""Compares what two ranks have noted at the same point of their training. Pure.

Two ranks are replicas if they step with the same gradients. That rule needs no knowledge of DDP or
a mesh, and never holds for different shards, stages or steps.
"""
from __future__ import annotations

import contextlib
import json
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ...common.messages.mail import URGENT_BYTES_MAX

OPTIMIZERS_DIFFER, WEIGHTS_DIFFER = "optimizers_differ", "weights_differ"
WEIGHTS_DRIFTED = "weights_drifted"
TOLERANCE = 1e-4    # of the weights' norm, as in coordinator/facts.c: hardware rounds differently
# Unequal GPUs let replicas drift apart too, most with an update in bf16, as that of Muon.
DRIFT_MAX = 0.01
RATE_TOLERANCE = 0.01   # a schedule may follow each rank's own clock
DISTINCT_MIN = 4    # fewer values of gradients may be equal by chance
SHOWN_MAX = 4
MERGE = -1          # in place of `sums`: local steps have just made the weights equal


class Probe(NamedTuple):
    subject: str    # an optimizer or a model, by its shapes
    number: int     # of its step or merge in this start
    sums: int       # so far. With uneven inputs or skipped steps, ranks have made different numbers
    settings: dict[str, str]
    part: str = ""  # which elements the samples are
    epsilon: float = 0.0    # of their narrowest type
    weights: Sequence[float] = ()
    gradients: Sequence[float] = ()


def is_due(number: int) -> bool:
    return number in (1, 2, 10, 30) or number % 100 == 0


def encode(probe: Probe) -> bytes:
    return json.dumps(probe, separators=(",", ":")).encode()


def decode(data: bytes | bytearray) -> Probe:
    """Parses a probe. Raises ValueError."""
    try:
        probe = Probe(*json.loads(data[:URGENT_BYTES_MAX]))
    except (TypeError, RecursionError):
        raise ValueError("a probe has other fields") from None
    if not (list(map(type, probe)) == [str, int, int, dict, str, float, list, list]
            and all(type(each) is str for each in probe.settings.values())
            and all(type(each) is float for each in (*probe.weights, *probe.gradients))):
        raise ValueError("a probe has other types")
    return probe


def _have_equal_gradients(a: Probe, b: Probe) -> bool:
    """Compares the gradients up to a factor, because the sites may clip differently."""
    one, other = (math.hypot(*each.gradients) or math.nan for each in (a, b))
    return len(a.gradients) == len(b.gradients) and all(
        math.isclose(x / one, y / other, rel_tol=4 * max(a.epsilon, b.epsilon, 1e-7))
        for x, y in zip(a.gradients, b.gradients))


def _are_replicas(a: Probe, b: Probe) -> bool:
    if a.part != b.part or len(a.weights) != len(b.weights):
        return False
    return a.sums == MERGE or (len(set(a.gradients)) >= DISTINCT_MIN
                               and _have_equal_gradients(a, b))


def _are_stages(a: Probe, b: Probe) -> bool:
    """Returns whether they are other parts of the model: equal shapes with other gradients."""
    return a.part == b.part and any(a.gradients) and not _have_equal_gradients(a, b)


def _is_same(key: str, value: str, other: str) -> bool:
    with contextlib.suppress(ValueError):
        if key.endswith(".lr") and value.count(",") == other.count(","):
            return all(math.isclose(float(x), float(y), rel_tol=RATE_TOLERANCE)
                       for x, y in zip(value.split(","), other.split(","))) or value == other
    return value == other


def notices(sites: Sequence[str], a: Probe, b: Probe) -> Iterator[tuple[str, str]]:
    """Yields the kind and the text for each difference."""
    are_replicas = _are_replicas(a, b)
    changed = [f"{key} {b.settings[key]} instead of {value}" for key, value in a.settings.items()
               if not _is_same(key, value, b.settings.get(key, value))]
    if changed and (are_replicas or (a.sums == b.sums and not _are_stages(a, b))):
        yield OPTIMIZERS_DIFFER, (
            f"the optimizers differ in their step {a.number} of this start. Compared with site "
            f"{sites[0]}, site {sites[1]} has {', '.join(changed[:SHOWN_MAX])}. Give all sites the "
            "same configuration and arguments")
    norm = max(math.hypot(*a.weights), math.hypot(*b.weights))
    share = math.dist(a.weights, b.weights) / norm if are_replicas and norm else 0.0
    rounding = max(a.epsilon, b.epsilon)
    if not share > max(TOLERANCE, rounding):
        return
    text = (f"the weights of site {sites[0]} and site {sites[1]} differ by {100 * share:.3g} % "
            f"after {'merge' if a.sums == MERGE else 'step'} {a.number} of this start, although "
            "they are replicas")
    if a.sums == MERGE or share > max(DRIFT_MAX, 4 * rounding):
        yield WEIGHTS_DIFFER, (
            f"{text}. So the sites train different models. Check that they have the same settings "
            "and seeds, and that they load the same files")
    else:
        yield WEIGHTS_DRIFTED, (
            f"{text}. Different hardware can cause that much. The run stops if the difference "
            "grows beyond a few percent")
