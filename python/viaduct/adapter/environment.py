"""What an adapter can know before it joins the run."""
from __future__ import annotations

import dataclasses
import json
import os
from collections.abc import Mapping

from ..common import settings
from ..loop.settings import rehearsal_folder


@dataclasses.dataclass(frozen=True)
class Source:
    """An entry of `data.sources` in the spec.

    Attributes:
        name: Its name in the spec.
        sites: The sites that may read it.
        waits: Whether the run makes no step while all these sites are away.

    Example:
        ```python
        readable = [each.name for each in launch().sources if run.site in each.sites]
        ```
    """

    name: str
    sites: tuple[str, ...]
    waits: bool


@dataclasses.dataclass(frozen=True)
class Launch:
    """Why and where this process was started. `launch()` makes it.

    Attributes:
        site: The name of this site. It is empty outside a run.
        ranks: The processes of each site of the spec, in the spec's order. A hub has 0.
        phase: Empty for the training. Otherwise the script runs only up to its first steps, without
            other sites, and must replace no file: "probe" for a plan, "export", or "recovery".
        rehearsal_folder: Under `viaduct rehearse`, where the framework must write its files.
        local_steps: Whether the sites make local steps.
        sources: The entries of `data.sources`.
        restricted: Whether this site may read a source that must not leave it.

    Example:
        ```python
        planned_world_size = sum(launch().ranks.values())
        ```
    """

    site: str = ""
    ranks: Mapping[str, int] = dataclasses.field(default_factory=dict)
    phase: str = ""
    rehearsal_folder: str | None = None
    local_steps: bool = False
    sources: tuple[Source, ...] = ()
    restricted: bool = False


def launch() -> Launch:
    """Describes the start of this process. It also works before `viaduct.join`.

    Returns:
        The values of the spec, which stay when sites go or come. Outside a run they are empty.

    Example:
        ```python
        output_dir = launch().rehearsal_folder or output_dir
        ```
    """
    phase, folder = os.environ.get("VIADUCT_PHASE", ""), rehearsal_folder()
    if not os.environ.get("VIADUCT_LOOP"):
        return Launch(phase=phase, rehearsal_folder=folder)
    spec = settings.from_environment()
    return Launch(
        site=spec.site or spec.sites[0], phase=phase, rehearsal_folder=folder,
        ranks=dict(zip(spec.sites, json.loads(os.environ["VIADUCT_LOOP"])["ranks"])),
        local_steps=spec.local is not None, restricted=spec.restricts,
        sources=tuple(Source(each.name, each.residency or spec.sites, each.waits)
                      for each in spec.sources))
