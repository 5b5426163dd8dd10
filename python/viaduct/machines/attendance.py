"""Keeps a machine joined for as long as its connections last: prepares it for each start of the
run, opens its tunnels, and waits for the end of its `viaduct join`."""
from __future__ import annotations

import contextlib
import hashlib
import json
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from ..common import fresh
from .cargo import Cargo
from .children import Tick
from .errors import Failed
from .preparation import Preparation
from .records import Given, Machine, Records, Start
from .remote.attend import key_folder
from .retirement import fetched_copy
from .run_view import RunView, order
from .ssh import Host, Say

LOOK_S = 0.05
PATIENCE_HOURS = "48"       # of a site whose relay is gone for good


def _own_address(folder: str) -> tuple[str, int]:
    """The same on all hosts and after a reboot, and no other run's."""
    digest = hashlib.sha256(folder.encode(errors="replace")).digest()
    return f"127.{1 + digest[0] % 254}.{digest[1]}.{1 + digest[2] % 254}", 20000 + 32 * digest[3]


def _quoted(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)


class Attendance:
    def __init__(self, records: Records, run: RunView, machine: Machine, given: Given,
                 hosts: Sequence[Host], tick: Tick, say: Say) -> None:
        self._records, self._run, self._machine, self._given = records, run, machine, given
        self._hosts, self._tick, self._say = hosts, tick, say

    def wait_while(self, condition: Callable[[], bool]) -> None:
        while condition():
            self._tick()
            for host in self._hosts:
                host.check()
            time.sleep(LOOK_S)

    def _prepare(self, start: Start, name: str) -> dict[str, Any] | None:
        """Once for each start, so that no file changes below the ranks."""
        machine, site = self._machine, self._machine.site
        if machine.prepared_for == start.id or site not in start.sites:
            ready = self._hosts[0].ask("prepare.ready", {"folder": machine.folder, "run": name})
            if ready or site not in start.sites:    # which must still hear of its removal
                return ready
        snapshot = self._records.folder / f"{site}.own" / start.id
        work = Preparation(self._hosts, Cargo(self._run.program, start, self._given, snapshot),
                           start, self._given, site, name, self._tick, self._say)
        if work.ready and work.ready["start"] == start.id:      # by an earlier relay
            return work.ready
        copy = fetched_copy(self._records, site)
        is_newer = copy and order(copy) > order(self._run.newest_copy())
        ready = work.run(Path(copy["path"]) if copy and is_newer else None)
        self._say(f"{', '.join(machine.hosts)} is prepared, in {work.run_folder}")
        return ready

    def _secrets(self, start: Start) -> dict[str, Any]:
        keys = [*filter(None, [start.key]), *start.old_keys]
        try:
            token = fresh.read_text(Path(f"state/tokens/{self._machine.site}.token"))
        except FileNotFoundError:
            raise Failed("it has no token, because it is revoked") from None
        return {"token": token, "keys": [Path(key).read_text() for key in keys]}

    def _join(self, start: Start, ready: dict[str, Any], node: int) -> dict[str, Any]:
        folder, (host, port) = ready["folder"], _own_address(ready["folder"])
        # An open gateway is faster than SSH. Viaduct tries the ways in this order.
        is_open = start.gateway and not start.gateway.startswith(("localhost:", "127.", "[::1]:"))
        ways = [*[start.gateway or ""] * bool(is_open), f"{host}:{port}"]
        keys = [f"{key_folder(folder)}/{i}" for i in range(bool(start.key) + len(start.old_keys))]
        overrides = [f"encryption.key={_quoted(keys.pop(0))}"] if start.key else []
        overrides += [f"encryption.old_keys={_quoted(keys)}"] if keys else []
        leave_when = self._given.leave_when
        return {"argv": [f"{folder}/viaduct/bin/viaduct", "join", ",".join(ways), "--managed",
                         "--token", f"{folder}/token", "--dir", f"{folder}/site",
                         "--node", str(node), "--patience", PATIENCE_HOURS, *overrides],
                "address": [host, port], "setup": self._given.setup, "python": ready["python"],
                "build": ready["build"],
                "variables": {"VIADUCT_LEAVE_WHEN": leave_when} if leave_when else {}}

    def serve(self, start: Start, attempt: str) -> dict[str, Any] | None:
        """Returns how the site has ended, as remote/attend.py tells it. None: the run has moved on
        to another start or another address."""
        run, machine = self._run, self._machine
        name = f"{start.name}-{self._records.id}-{machine.site}"
        ready = self._prepare(start, name)
        machine.prepared_for = start.id
        self.wait_while(lambda: run.start is start and not (
            ready and run.is_live and run.gateway and not start.is_queued))
        gateway = run.gateway
        if run.start is not start or not ready or not gateway:
            return None
        machine.run_folder, machine.rsync = ready["folder"], ready["rsync"]
        machine.has_joined = True
        self._records.store(machine, may_fail=False)
        with contextlib.ExitStack() as stack:
            calls = []
            for node, host in enumerate(self._hosts):
                place = {"folder": ready["folder"], "node": node}
                local = host.ask("attend.local_folder", place)
                stack.callback(host.close_tunnels)
                tunnels = host.open_tunnels(local, gateway)
                calls.append(stack.enter_context(host.call("attend.attend", {
                    **place, "site": machine.site, "attempt": attempt, "tunnels": tunnels,
                    **self._secrets(start), "join": self._join(start, ready, node)})))
            self._say(f"is connected to {', '.join(machine.hosts)}")
            self.wait_while(lambda: run.start is start and run.gateway == gateway and run.is_live
                            and not any([call.is_done() for call in calls]))
            return next((call.result() for call in calls if call.is_done()), None)
