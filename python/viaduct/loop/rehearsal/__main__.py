"""Rehearses an own loop for cli/rehearsal/rehearse_legs.c: restarts, torchrun, and then the time.

usage: python3 -m viaduct.loop.rehearsal ORDERS_FILE
"""
from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from ...common.rehearsal.orders import serve
from ...common.rehearsal.starts import Over
from ...common.rehearsal.verdict import Result
from . import beside_torchrun
from .legs import Orders
from .restarts import Restarts, Undisturbed

TORCHRUN_S, TORCHRUN_FACTOR = 120.0, 10     # it gets this time, and so many undisturbed runs


def _compare(orders: Orders) -> Result:
    calm = Undisturbed(orders)
    try:
        calm.run()
    except Over as why:
        return {"failure": str(why), "run": str(calm.folder / "run")}
    try:
        result = Restarts(orders, calm).run()
    except Over as why:
        return {"error": str(why)}
    patience_s = TORCHRUN_S + TORCHRUN_FACTOR * calm.seconds
    torchrun = ({"verdict": "skipped", "why": "two undisturbed runs differ"}
                if result["verdict"] == "unrepeatable" else
                beside_torchrun.updates(orders, calm.leg, patience_s))
    result["torchrun"] = {**torchrun, "ranks": len(orders.ranks)}
    if result["verdict"] == "differs" or not calm.has_mark("worth-timing"):
        return result
    # Two sites would take each other's GPUs and cores, and have no real link.
    return {"leg": "timed", "one_site": True, "so_far": result, "patience_s": patience_s}


def _run(given: dict[str, Any]) -> Result:
    orders = Orders(given)
    if given["leg"] != "timed":
        return _compare(orders)
    times = beside_torchrun.times(orders, given["so_far"]["steps"], given["patience_s"])
    return {**given["so_far"],
            "step_seconds": {**times, "site": orders.sites[0]["name"], "ranks": len(orders.ranks)}}


serve(Path(sys.argv[1]), _run)
