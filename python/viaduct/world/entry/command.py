"""The command and the environment of a rank's program, as torchrun would make them. No torch."""
from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence

from ..place import VARIABLE, Place

HOOK = os.path.join(os.path.dirname(os.path.abspath(__file__)), "hook")


def _world_variables(place: Place, node_of_site: int, restarts: int) -> dict[str, str]:
    values = {
        "RANK": place.rank, "ROLE_RANK": place.rank,
        "WORLD_SIZE": place.size, "ROLE_WORLD_SIZE": place.size,
        "GROUP_RANK": sum(site.nodes for site in place.sites[:place.site]) + node_of_site,
        "GROUP_WORLD_SIZE": sum(site.nodes for site in place.sites),
        "MASTER_ADDR": place.store_host, "MASTER_PORT": place.store_port,
        "TORCHELASTIC_RESTART_COUNT": restarts,
        VARIABLE: place.encode(),
    }
    return {name: str(value) for name, value in values.items()}


def program_command(place: Place, argv: Sequence[str], environ: Mapping[str, str],
                    restarts: int) -> tuple[list[str], dict[str, str]]:
    """`environ` is the parent's: it has torchrun's variables for one site (launch/torchrun.c)."""
    env = dict(environ)
    env.update(_world_variables(place, int(environ.get("GROUP_RANK", 0)), restarts))
    env["PYTHONPATH"] = os.pathsep.join(filter(None, [HOOK, environ.get("PYTHONPATH")]))
    return [sys.executable, *argv] if argv[0].endswith(".py") else list(argv), env
