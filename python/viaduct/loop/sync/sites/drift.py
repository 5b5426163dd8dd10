"""Compares the sites' digests of their weights. Pure.

Different hardware rounds an optimizer's step differently, so equal gradients do not keep weights
equal for ever.

The vote first looks for identical weights, and then for similar norms. Parameters that no optimizer
has do not vote, because a script may keep an average on its first rank alone.
"""
from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from .health_policy import GROSS_GROWTH

Digest = Mapping[str, tuple[str, float]]        # by parameter: hash and norm
EVERY_STEPS = 100
# Differences of norms, as shares of the model's norm.
NEAR = 1e-3     # rounding explains it
FAR = 0.1       # these are different models
OTHER_RATE = 0.01       # as a share of the larger one; rounding does not explain it
# Some optimizers also keep estimates in their groups, which rounding can move further.
DECAYS = "momentum", "betas", "alpha", "rho"
SETTINGS = "lr", "weight_decay", "eps", "dampening", "nesterov", "amsgrad", "maximize", *DECAYS
Settings = Sequence[tuple[str, float]]


class Witness(NamedTuple):
    """What a site knows of itself since the last comparison."""

    writes: int     # of writes.py
    norm: float     # of its weights then


def is_due(step: int, compared_step: int) -> bool:
    """Also after the first step, so that a mistake of the script is reported at once."""
    return compared_step < min(step, 1) or step // EVERY_STEPS > compared_step // EVERY_STEPS


def differing(digests: Mapping[str, Digest]) -> list[str]:
    """Parameters of the first site that another site has with other bits."""
    first, *others = digests.values()
    return sorted(name for name, (bits, _) in first.items()
                  if any(name in other and other[name][0] != bits for other in others))


def _gap(one: Digest, other: Digest) -> float:
    """Negative if all bits are equal."""
    pairs = [(one[name], other[name]) for name in sorted(one.keys() & other.keys())]
    if all(a[0] == b[0] for a, b in pairs):
        return -1.0
    norms = [(a[1], b[1]) for a, b in pairs if math.isfinite(a[1] + b[1])]
    return math.hypot(*(a - b for a, b in norms)) / (math.hypot(*map(max, norms)) or 1)


def norm_of(digest: Digest) -> float:
    """Without frozen masks of -inf."""
    return math.hypot(*(norm for _, norm in digest.values() if math.isfinite(norm)))


def exploded(digests: Mapping[str, Digest], witnesses: Mapping[str, Witness]) -> list[str]:
    """Sites that fail their check of themselves, while another passes. This decides a tie."""
    least = min(map(norm_of, digests.values()))
    return [site for site, each in digests.items()
            if norm_of(each) > GROSS_GROWTH * max(witnesses[site].norm, least, 1)]


def winner(digests: Mapping[str, Digest]) -> str | None:
    """The first site that most sites agree with, as closely as possible. With unequal hardware, no
    two may have equal bits."""
    return next((site for most in (-1.0, NEAR, FAR) for site, own in digests.items()
                 if 2 * sum(_gap(own, other) <= most for other in digests.values()) > len(digests)),
                None)


def sources(digests: Mapping[str, Digest], untrained: Collection[str]) -> dict[str, list[str]]:
    """By site: the parameters that all take from it. Empty without a majority.

    A script may keep an average, or its best weights, on its first rank alone. So untrained
    parameters have no vote, and come from the first site unless that is outvoted.
    """
    first = next(iter(digests))
    if all(name in untrained for name in digests[first]):       # the optimizer is not known
        untrained = ()
    trained = {site: {name: each[name] for name in each if name not in untrained}
               for site, each in digests.items()}
    if (site := winner(trained)) is None:
        return {}
    names = differing(digests)
    if site == first or _gap(trained[site], trained[first]) > NEAR:
        return {site: names}
    found = {site: [name for name in names if name not in untrained],
             first: [name for name in names if name in untrained]}
    return {source: some for source, some in found.items() if some}


def has_outvoted(digests: Mapping[str, Digest], site: str) -> bool:
    """Whether it has a majority against weights that rounding does not explain."""
    near = sum(_gap(digests[site], other) <= NEAR for other in digests.values())
    return len(digests) / 2 < near < len(digests)


def no_majority(digests: Mapping[str, Digest], step: int) -> str:
    norms = ", ".join(f"{norm_of(each):.3g} at site {site}" for site, each in digests.items())
    return (f"after step {step}, the sites have very different weights, and no majority. Their "
            f"norms are {norms}. Check the sites' GPUs, and that all ranks change the weights "
            "alike. Then resume with --from an earlier checkpoint.")


def describe(digests: Mapping[str, Digest], names: list[str]) -> str:
    """For the terminal and the report."""
    (leader, first), *others = digests.items()
    share, name, site = max(
        (abs(other[name][1] - first[name][1]) / (first[name][1] or 1), name, site)
        for name in names for site, other in others
        if name in other and other[name][0] != first[name][0])
    return (f"the sites' weights differ in {len(names)} tensors, most in '{name}' at site {site} "
            f"({share:.1e} of its norm). All go on with those of site {leader}. Different hardware "
            "causes small differences; large ones come from a script that changes weights or "
            "learning rates by values of its own rank, or from a faulty GPU.")


def settings_of(groups: Iterable[Mapping[str, Any]]) -> list[tuple[str, float]]:
    """Returns the names and values of the optimizers' settings. To read a tensor waits for it."""
    return [(key if len(parts) == 1 else f"{key}[{at}]", float(part))
            for group in groups for key in SETTINGS if (value := group.get(key)) is not None
            for parts in [value if isinstance(value, (tuple, list)) else [value]]
            for at, part in enumerate(parts) if _is_number(part)]


def _is_number(value: Any) -> bool:
    try:
        return math.isfinite(value)
    except (TypeError, ValueError, RuntimeError):       # a function, or a tensor of several
        return False


def _is_near(key: str, one: float, other: float) -> bool:
    """A decay of 0.999 has a ten times longer memory than one of 0.99."""
    pairs = [(one, other), (1 - one, 1 - other)] if key.startswith(DECAYS) else [(one, other)]
    return all(math.isclose(a, b, rel_tol=OTHER_RATE) for a, b in pairs)


def other_settings(sites: Mapping[str, Settings], step: int) -> str:
    """The text of a notice if the sites' optimizers explain their drift, or nothing."""
    for (one, own), (other, theirs) in itertools.permutations(sites.items(), 2):
        for key, value in own:
            known = [each for name, each in theirs if name == key]
            if known and not any(_is_near(key, value, each) for each in known):
                name = "the learning rate" if key == "lr" else f"the optimizer's {key}"
                nearest = min(known, key=lambda each: abs(each - value))
                return (f"after step {step}, {name} is {value:.4g} at site {one} and {nearest:.4g} "
                        f"at site {other}, and their weights have moved apart. Give the sites the "
                        "same arguments, and compute such settings only from values that are "
                        "equal everywhere, such as run.step or the result of run.mean")
    return ""


def not_finite(digest: Digest, trained: set[str]) -> str | None:
    """The first trained parameter with a NaN or an infinity."""
    return next((name for name, (_, norm) in digest.items()
                 if name in trained and not math.isfinite(norm)), None)
