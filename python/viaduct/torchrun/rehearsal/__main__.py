"""Runs one leg for cli/rehearsal/rehearse_legs.c, and answers with the next or the verdict.

usage: python3 -m viaduct.torchrun.rehearsal ORDERS_FILE
"""
from __future__ import annotations

import shutil
import sys
from pathlib import Path
from typing import Any

from ...common.rehearsal.files import GRADIENTS_FOLDER, read_json, write_json
from ...common.rehearsal.orders import Refusal, serve
from ...common.rehearsal.starts import say
from ...common.rehearsal.verdict import Result
from . import files, lending, over_sites, place_of_saves, under_torchrun, verdict, views
from .orders import Orders

OVER_SITES = (verdict.SITES, verdict.SLOW_LINK, verdict.INSIDE, verdict.ACROSS, *lending.LEGS)


def _begin(orders: Orders, has_hidden: bool) -> None:
    view = orders.views[0]
    for earlier in list(orders.top.glob(f"*/{files.OUTCOME}")):       # with fewer ranks
        shutil.rmtree(earlier.parent)
    (orders.top / GRADIENTS_FOLDER).mkdir()
    folders = ", ".join(view.folders)
    say(f"each site runs in its own copy of {folders}; the program can still write elsewhere, and "
        "its shell commands by absolute paths" if view.copy else
        f"each site's changes to {folders} are discarded; the program can still write elsewhere")
    if has_hidden:
        say(f"the program does not see the earlier files in {view.saves}")


def _run_leg(given: dict[str, Any]) -> Result:
    orders = Orders(given)
    leg = orders.folder
    hidden = [views.prepare(view, orders.settings["torchrun"]["folder"],
                            [*orders.command, *orders.env]) for view in orders.views]
    if leg.name in (verdict.SITES, place_of_saves.LEG):
        _begin(orders, any(hidden))
    leg.mkdir()
    write_json(leg / files.VIEWS,
                {site["name"]: view for site, view in zip(orders.sites, orders.views)})
    is_search = leg.name == place_of_saves.LEG
    outcome = (under_torchrun.until_save if is_search else
               over_sites.run if leg.name in OVER_SITES else under_torchrun.run)(orders)
    if outcome.get("error") and (path := read_json(leg / files.REFUSED)):
        raise Refusal(
            place_of_saves.refusal(path) if is_search and not orders.views[0].protects(path) else
            f"the program was stopped before it changed {path}. No overlay is possible there, so "
            "let it write below the working folder, by a relative path or one from worker.args")
    write_json(leg / files.OUTCOME, outcome)
    legs, spec, view = orders.legs(), orders.settings["torchrun"], orders.views[0]
    seen = place_of_saves.sighted(leg if is_search else leg.with_name(verdict.TORCHRUN))
    if is_search:
        answer = place_of_saves.judge(legs[leg.name], seen, spec, view, len(orders.ranks))
    else:
        answer = verdict.judge(legs, orders.ranks, orders.has_slow_link, orders.keeps_calls,
                               orders.lends)
        if answer.get("verdict") == "unknown" and not legs[verdict.SITES].copied:
            answer.update(place_of_saves.correction(seen, spec, view))
    if "leg" in answer:
        answer["views"] = len(orders.sites) if answer["leg"] in OVER_SITES else 1
    else:
        shutil.rmtree(orders.top / GRADIENTS_FOLDER)
    return answer


serve(Path(sys.argv[1]), _run_leg)
