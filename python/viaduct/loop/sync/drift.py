"""Compares the sites' digests of their weights. Pure.

Different hardware rounds an optimizer's step differently, so equal gradients do not keep weights
equal for ever.
"""
from __future__ import annotations

import math
from collections.abc import Mapping

Digest = Mapping[str, tuple[str, float]]        # by parameter: hash and norm
EVERY_STEPS = 100


def is_due(step: int, compared_step: int) -> bool:
    """Also after the first step, so that a mistake of the script is reported at once."""
    return compared_step < min(step, 1) or step // EVERY_STEPS > compared_step // EVERY_STEPS


def differing(digests: Mapping[str, Digest]) -> list[str]:
    """Parameters of the first site that another site has with other bits."""
    first, *others = digests.values()
    return sorted(name for name, (bits, _) in first.items()
                  if any(name in other and other[name][0] != bits for other in others))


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
            "learning rates by values of its own rank.")


def not_finite(digest: Digest, trained: set[str]) -> str | None:
    """The first trained parameter with a NaN or an infinity."""
    return next((name for name, (_, norm) in digest.items()
                 if name in trained and not math.isfinite(norm)), None)
