"""This process among those of all sites, by the spec. It is known from the script's first line."""
from __future__ import annotations

import json
import os

from ..common.settings import is_torchrun

asked: set[str] = set()     # the functions below that the script or an adapter has called


def _sites() -> dict[str, int]:
    spec = json.loads(os.environ["VIADUCT_LOOP"])
    return dict(zip(spec["sites"], spec["ranks"]))


def trains_across() -> bool:
    """Whether this process trains in a run in which several sites have ranks."""
    ranks = json.loads(os.environ["VIADUCT_LOOP"]).get("ranks", ())
    return sum(map(bool, ranks)) > 1 and not os.environ.get("VIADUCT_PHASE")


def _is_in_site() -> bool:
    """Whether torchrun's variables describe one site of a run."""
    loop = os.environ.get("VIADUCT_LOOP")
    if not loop and os.environ.get("VIADUCT_RUN"):
        raise ValueError("viaduct.rank() and viaduct.world_size() need the line `parallel: script` "
                         "in the spec.")
    return bool(loop) and not is_torchrun()


def rank() -> int:
    """Gives what `RANK` would be under `torchrun` with the ranks of all sites, also before `join`.

    Returns:
        A number below `world_size()`, which stays when sites go or come. Outside a run, `RANK`.

    Example:
        ```python
        torch.manual_seed(1337 + viaduct.rank())
        ```
    """
    asked.add("rank")
    own = int(os.environ.get("RANK") or 0)
    # A plan or an export speaks for the whole run, and does not start all ranks.
    if not _is_in_site() or os.environ.get("VIADUCT_PHASE"):
        return own
    sites = _sites()
    site = os.environ.get("VIADUCT_SITE") or next(iter(sites))
    return own + sum(list(sites.values())[:list(sites).index(site)])


def world_size() -> int:
    """Gives what `WORLD_SIZE` would be under `torchrun`, also before `join`.

    Returns:
        The processes of all sites of the spec, even if some are away. Outside a run, `WORLD_SIZE`.

    Example:
        ```python
        accumulation = global_batch // (batch_size * viaduct.world_size())
        ```
    """
    asked.add("world_size")
    return sum(_sites().values()) if _is_in_site() else int(os.environ.get("WORLD_SIZE") or 1)
