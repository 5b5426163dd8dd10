"""Lets the sites compare the files that their ranks read. torchrun/equal/watcher.py does the work.

That needs a process on each node, because the library would record its reads as the rank's. The
sites restart one by one, so their notes name their starts, and each change brings new watchers.

Local sites share a disk, so they compare nothing. A script lists its folders before it has a link,
so the sites cannot agree on an order.
"""
from __future__ import annotations

import contextlib
import hashlib
import json
import os
import queue
import secrets
import subprocess
import sys
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ...common import traces
from ...common.native.link import Link
from ...common.settings import Settings
from ..mesh.site import Site
from ..sync.exchange.exchanges import Exchanges
from ..sync.notes import Note

FIELD = "reads"     # of a site's note: its start, its attempt, and its nodes
RETRY_S = 30.0      # after a watcher has lost its server
LOOK_S = 1.0
ENTRY = ("import sys; sys.path[:] = [*filter(None, sys.path)]; sys.path.insert(0, sys.argv[1]); "
         "from viaduct.torchrun.equal.watcher import main; main()")


class _Watcher:
    def __init__(self, link: Link, orders: Mapping[str, Any]) -> None:
        self._link, self._began_s = link, time.monotonic()
        self._settled: queue.SimpleQueue[None] = queue.SimpleQueue()
        # With the variables of a rank, it would be traced and hooked like one.
        environment = {name: value for name, value in os.environ.items()
                       if not name.startswith("VIADUCT_") and not name.endswith("RANK")}
        self._process = subprocess.Popen(
            [sys.executable, "-S", "-c", ENTRY, str(Path(__file__).parents[3])], bufsize=0,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)
        self._reader = threading.Thread(target=self._read, name="viaduct-reads", daemon=True)
        self._reader.start()
        self._write(json.dumps({**orders, "pid": os.getpid(), "environ": {
            name: value for name, value in os.environ.items() if name.startswith("VIADUCT_")
            and not name.startswith(traces.LOG)}}))

    def _write(self, line: str) -> None:
        assert self._process.stdin
        data = f"{line}\n".encode()
        with contextlib.suppress(BrokenPipeError):
            while data:
                data = data[self._process.stdin.write(data):]

    def _read(self) -> None:
        assert self._process.stdout
        with self._process.stdout as lines:
            for line in lines:
                if words := json.loads(line):
                    self._link.notice(words[0], 0, words[1])
                else:
                    self._settled.put(None)
        self._settled.put(None)

    @property
    def needs_successor(self) -> bool:
        return not self._reader.is_alive() and time.monotonic() > self._began_s + RETRY_S

    def settle(self, moment: str) -> None:
        self._write(moment)
        while self._reader.is_alive() and not self._link.stopped:
            with contextlib.suppress(queue.Empty):
                return self._settled.get(timeout=LOOK_S)
            self._link.progress()

    def end(self) -> None:
        assert self._process.stdin
        self._process.kill()
        self._process.wait()
        self._process.stdin.close()


class Reads:
    """Only its constructor is collective."""

    def __init__(self, settings: Settings, site: Site, exchanges: Exchanges) -> None:
        self._settings, self._exchanges = settings, exchanges
        own = [os.environ.get("GROUP_RANK"), secrets.randbits(48), traces.of_rank()]
        ranks = [json.loads(each) for each in site.gather(json.dumps(own).encode())]
        nodes = [node for node, _, _ in ranks]
        self._node, self._is_first = list(dict.fromkeys(nodes)).index(own[0]), site.rank == 0
        self._traces = [files for node, _, files in ranks if node == own[0] and files]
        self._start, self._attempt, self._node_count = ranks[0][1], 0, len(set(nodes))
        self._heard: dict[str, Any] = {}
        self._watcher: _Watcher | None = None
        self._has_stepped = False
        if nodes.index(own[0]) == site.rank and all(files for _, _, files in ranks):
            exchanges.own_fields[FIELD] = [self._start, self._attempt, self._node_count]
            exchanges.listeners.append(self._hear)

    def _hear(self, notes: Mapping[str, Note]) -> None:
        heard = {site: note.fields[FIELD] for site, note in notes.items() if FIELD in note.fields}
        if heard.get(self._settings.site, [None])[0] != self._start:    # from before a restart
            return
        if heard != self._heard:
            self._heard = heard
            self.close()
            with contextlib.suppress(OSError):      # a limit on processes
                self._watcher = _Watcher(self._exchanges.link, self._orders())
        elif self._watcher and self._watcher.needs_successor:
            self.close()
            self._attempt += 1
            self._exchanges.own_fields[FIELD] = [self._start, self._attempt, self._node_count]

    def _orders(self) -> dict[str, Any]:
        settings, heard, link = self._settings, self._heard, self._exchanges.link
        start = hashlib.sha256(json.dumps([heard, self._exchanges.round]).encode()).hexdigest()
        told = json.loads(link.servers())
        told["servers"] = list({each["site"]: each for each in told["servers"][::-1]}.values())
        earlier = list(heard)[:list(heard).index(settings.site)]
        script = getattr(sys.modules["__main__"], "__file__", None) or "."
        return {"start": int(start[:15], 16), "servers": json.dumps(told), "traces": self._traces,
                "sites": [[site, settings.sites.index(site), heard[site][2]] for site in heard],
                "rank": sum(heard[site][2] for site in earlier) + self._node,
                "argv": [script, *map(str, sys.argv[1:])],
                **json.loads(os.environ["VIADUCT_LOOP"])[FIELD]}

    def _settle(self, moment: str) -> None:
        """With a quorum, the other sites would take the wait for lateness."""
        if self._is_first and self._watcher and not self._settings.quorum:
            self._watcher.settle(moment)

    def before_average(self) -> None:
        """Keeps the first gradients at this site until its reads so far are compared."""
        if not self._has_stepped:
            self._has_stepped = True
            self._settle("first")

    def before_end(self) -> None:
        self._settle("end")

    def close(self) -> None:
        watcher, self._watcher = self._watcher, None
        if watcher:
            watcher.end()
