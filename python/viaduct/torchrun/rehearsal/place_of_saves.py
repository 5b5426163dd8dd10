"""Finds the lines that a spec lacks, from the first save under plain torchrun. No torch.

Such a spec gets only this leg, because a program may need a shared folder to reach its first save.
"""
from __future__ import annotations

import atexit
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ...common.rehearsal.files import read_json, write_json
from ...common.rehearsal.verdict import Result
from ...console import plain
from ..folder.discovery import elsewhere, proposals
from ..folder.discovery.proposals import Proposal
from ..folder.discovery.sighting import Sighting
from ..folder.discovery.strays import Saved
from . import files, pace
from .compare import steps_of
from .verdict import Leg
from .views import View

LEG = "first-save"      # cli/rehearsal/rehearse_legs.c begins with it if the spec lacks a key


def install(view: View, leg: Path) -> None:
    """Watches rank 0."""
    has_ended = False

    def tell(saved: list[Saved]) -> None:
        found = proposals.propose(saved, proposals.own_start(view.copy + view.working), view.copy)
        write_json(leg / files.SIGHTED, found._replace(is_last=has_ended))

    def at_exit() -> None:
        nonlocal has_ended
        has_ended = True
        sighting.look()

    sighting = Sighting(tell)
    elsewhere.watch_writers(sighting)
    pace.AFTER_UPDATE.append(sighting.after_step)
    atexit.register(at_exit)


def sighted(leg: Path) -> Proposal | None:
    return Proposal(*fields) if (fields := read_json(leg / files.SIGHTED)) else None


def refusal(path: str) -> str:
    return (f"the program was stopped before it changed {path}, which looks like an earlier save. "
            "A rehearsal protects that folder only if the spec names it: add "
            f"`folder: {os.path.dirname(path)}` below `checkpoint`, or the folder that holds "
            "all saves")


def _is_inside(seen: Proposal, view: View) -> bool:
    return bool(view.saves) and Path(view.working, seen.save).is_relative_to(view.saves)


def _lines(seen: Proposal, needs_folder: bool, needs_args: bool) -> Result:
    lines, keys = [], dict[str, Any]()
    if needs_folder:
        lines += ["checkpoint:", f"  {seen.folder_line()}"]
        keys["checkpoint"] = {"folder": seen.folder}
    if needs_args:
        lines += ["worker:", f"  {seen.args_line()}"]
        keys.update({"worker": {"resume_args": seen.resume_args}} if seen.resume_args else {})
    lacks_option = needs_args and not seen.resume_args
    return {"spec": keys, "way_out": "\n".join([
        f"Put these keys into the spec{proposals.OPTION_MEANS * lacks_option}, and rehearse again:",
        *(f"  {plain(line)}" for line in lines),
        *["If the program finds its save by itself, write `resume_args: []`."] * lacks_option])}


def _notes(seen: Proposal) -> list[str]:
    return [text for holds, text in (
        (seen.folder == ".", "each site would get a copy of the whole working folder. Name your "
         "data in checkpoint.local, or let the program save in a folder of its own"),
        (seen.is_last, "the program has saved only at its end. A restart needs earlier saves"),
        (not seen.has_optimizer, "that save seems to lack the optimizer. If the program resumes "
         "from other files, the folder must hold them too")) if holds]


def correction(seen: Proposal | None, spec: Mapping[str, Any], view: View) -> Result:
    """Explains why no save has got a copy, if the program saves outside the spec's folder."""
    if not seen or _is_inside(seen, view):
        return {}
    names_save = any(Path(view.working, word.rpartition("=")[2]).is_relative_to(view.saves)
                     for word in spec["resume_args"] or ())
    return {"summary": f"no restart was tested: the program saves {seen.save}, but "
                       f"checkpoint.folder is {spec['folder']}",
            **_lines(seen, True, names_save or spec["resume_args"] is None)}


def judge(leg: Leg, seen: Proposal | None, spec: Mapping[str, Any], view: View,
          ranks: int) -> Result:
    """Gives the result of `--json`, or {"failure": the program's}."""
    if leg.error and not seen:
        return {"failure": leg.error}
    summary = (f"no restart was tested: the spec has no "
               f"{'checkpoint.folder and no ' * (not view.saves)}worker.resume_args")
    result: Result = {"verdict": "unknown", "notes": _notes(seen) if seen else [], "torchrun": {
        "verdict": "skipped", "why": "the program has run only under torchrun", "ranks": ranks}}
    if not seen:
        return {**result, "summary": f"{summary}, and no save was seen in {steps_of(leg.first)} "
                "steps", "way_out": "Override worker.args so that the program saves early, or wait "
                "longer with more --steps. Viaduct sees only saves of torch.save, safetensors and "
                "torch.distributed.checkpoint. For others, add the keys yourself."}
    if leg.error:
        result["notes"].append(f"after that save, the program fails: {leg.error}")
    return {**result, "summary": f"{summary}. The program saves {seen.save}",
            **_lines(seen, not view.saves, True),
            **(correction(seen, spec, view) if view.saves else {})}
