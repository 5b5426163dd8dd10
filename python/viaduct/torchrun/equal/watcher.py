"""Compares what the ranks of an own loop read, in place of a parent. No torch.

viaduct/loop/checks/reads.py starts one such process on each node. The first line of its input has
the orders, and each further line asks it to settle. It answers in lines of JSON.
"""
from __future__ import annotations

import functools
import json
import os
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any, Callable

from ...common import traces
from ...common.messages.mail import WorldLost
from ...common.messages.place import Place, Site
from ...common.messages.post import MAIN_CHANNEL, Post
from ..folder.exchange.wires import Wires
from ..version.pinned import Pins
from . import arguments, differences
from .peers import Peers
from .places import Places
from .sites import Sites

HOLD_S = 30.0       # after a stop: the ranks wait, until the run ends them
SILENT_S = 15.0     # no rank waits longer for a site that does not answer
LOOK_S = 0.5


def _say(*words: str) -> None:
    os.write(1, f"{json.dumps(words)}\n".encode())


def _tell(stops: bool, kind: str, text: str) -> None:
    _say(kind, text.replace(differences.USE_FOLDER, "Let each site write it"))
    if stops and kind == differences.STOP:
        time.sleep(HOLD_S)


def _end(error: Exception) -> None:
    if not isinstance(error, (WorldLost, FileNotFoundError, BrokenPipeError)):      # of a restart
        print("viaduct: the sites' files are not compared for a while, and the training continues "
              f"({type(error).__name__}: {error})", file=sys.stderr, flush=True)
    os._exit(1)


def _end_with(rank_pid: int) -> None:
    """Ends this process with the rank. The input cannot tell, as the rank's forks keep it open."""
    while os.getppid() == rank_pid:
        time.sleep(LOOK_S)
    os._exit(0)


def places_of(argv: Sequence[str], local: Sequence[str], environ: Mapping[str, str]) -> Places:
    """Returns an own loop's places without its settings: each site may have its own batch size."""
    run = os.path.abspath(environ["VIADUCT_RUN"])
    words = [argv[0], *(word for word in argv[1:] if not arguments.holds_settings(word))]
    own = [environ.get("VIADUCT_SHM_DIR") or "/dev/shm", environ.get("VIADUCT_NODE_FILES", "")]
    return Places(words, None, [*local, *own], environ,
                  [f"{run}/{name}" for name in ("", "state", "ckpt", "log", "spec.yaml")])


def _while_sites_answer(place: Place, peers: Peers, work: Callable[[], None]) -> None:
    worker = peers.spawn(work)
    while worker.is_alive():
        ping = peers.spawn(peers.call_all, range(place.size), "clock")
        ping.join(SILENT_S)
        if ping.is_alive():
            return
        worker.join(LOOK_S)


def _serve(orders: dict[str, Any]) -> None:
    threading.Thread(target=_end_with, args=[orders["pid"]], daemon=True).start()
    os.environ.update(orders["environ"])
    place = Place(orders["start"], tuple(Site(*each) for each in orders["sites"]), orders["rank"],
                  "", 0, orders["servers"])
    peers = Peers(Wires(Post(place, MAIN_CHANNEL) if place.size > 1 else None, place.rank, _end))
    sites = Sites(place, peers, places_of(orders["argv"], orders["local"], os.environ),
                  Pins({}, {}), [traces.Files(*each) for each in orders["traces"]],
                  functools.partial(_tell, orders["stops"]), is_own_loop=True)
    for line in sys.stdin:
        _while_sites_answer(place, peers, functools.partial(sites.settle, is_end=True)
                            if line == "end\n" else functools.partial(sites.after_first_step, {}))
        _say()


def main() -> None:
    try:
        if line := sys.stdin.readline():
            _serve(json.loads(line))
    except Exception as error:
        _end(error)
    os._exit(0)
