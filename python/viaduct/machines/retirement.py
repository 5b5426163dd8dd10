"""The end of a machine: its site leaves, its files are fetched, and then it is released."""
from __future__ import annotations

import contextlib
import json
import os
import shutil
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

from . import decisions, provider
from .children import Tick
from .errors import Failed, Unreachable
from .records import Machine, Records
from .run_view import RunView, order
from .ssh import Host, Say
from .transfer import Transfers

LEAVE_S = 30        # no tunnel is open, so the site has nothing to save
RELEASE_TRIES = 3


def connect(stack: contextlib.ExitStack, records: Records, machine: Machine, name: str, tick: Tick,
            say: Say, **options: int) -> Host:
    """Trusts a first key only until a machine that Viaduct has started has answered."""
    known_hosts = records.folder / f"{machine.name}.known_hosts" if machine.start else None
    host = stack.enter_context(Host(name, tick, say))
    try:
        host.connect(known_hosts, bool(machine.start) and not machine.has_answered, **options)
    except Unreachable as why:
        raise Unreachable(f"cannot reach {name}: {why}") from None
    return host


def fetched_copy(records: Records, site: str) -> dict[str, Any] | None:
    """The newest checkpoint that was fetched from a machine of that site."""
    copy = json.loads(records.read(f"{site}.fetched") or "null")
    return copy if copy and os.path.isdir(copy["path"]) else None


class Retirement:
    def __init__(self, records: Records, run: RunView, machine: Machine, tick: Tick, say: Say,
                 answering: Callable[[], Collection[str]]) -> None:
        """answering: the sites whose machines are there."""
        self._records, self._run, self.machine = records, run, machine
        self._tick, self._say, self._answering = tick, say, answering

    def _pause(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            self._tick()
            time.sleep(0.1)

    # ---- what only the machine has ----
    def _fetch_copy(self, host: Host, transfers: Transfers, folder: Path) -> None:
        machine = self.machine
        copy = host.ask("attend.newest_copy", {"folder": machine.run_folder})
        earlier = fetched_copy(self._records, machine.site)
        if order(copy) <= max(order(self._run.newest_copy()), order(earlier)):
            return
        step, generation = int(copy["step"]), int(copy["generation"])
        target = folder / "ckpt" / machine.site / f"step-{step:08d}"
        transfers.fetch(f"its checkpoint of step {step}", copy["path"], target)
        self._records.write(f"{machine.site}.fetched", json.dumps(
            {"path": str(target), "step": step, "generation": generation}))
        self._say(f"only its machine had the checkpoint of step {step}; fetched it to "
                  f"{target.absolute()}")
        if earlier and earlier["path"] != str(target):
            shutil.rmtree(earlier["path"], ignore_errors=True)

    def _fetch(self, host: Host) -> None:
        machine, start = self.machine, self._run.start
        transfers = Transfers(host, machine.rsync, self._tick, self._say)
        folder = Path("fetched", machine.name)
        self._fetch_copy(host, transfers, folder)
        is_encrypted = bool(start and start.key)        # so nothing plain enters the run directory
        staying = list(start.local) if start else []
        if is_encrypted and start and start.saves:
            staying.append(start.saves)
        names = host.ask("prepare.own_files", {"folder": machine.run_folder, "staying": staying})
        # With a part of a file, rsync would show the machine checksums of the user's file.
        transfers.fetch("its files", f"{machine.run_folder}/work", folder / "files", "--checksum",
                        "--whole-file", "--no-times", "--no-perms",
                        f"--compare-dest={machine.directory}", names=names)
        if not is_encrypted:
            transfers.fetch("its logs", machine.run_folder or "", folder, "--include=/join.*.out",
                            "--include=/site/", "--include=/site/log/***", "--exclude=*")
        for path, _, _ in os.walk(folder / "files", topdown=False):
            with contextlib.suppress(OSError):
                os.rmdir(path)
        if (folder / "files").exists():
            self._say(f"the files that only its machine had are in {(folder / 'files').absolute()}")

    def _leave(self) -> None:
        machine, start = self.machine, self._run.start
        uploads_s = start.grace_s if start and start.has_hub and start.has_store else 2
        with contextlib.ExitStack() as stack:
            hosts: list[Host] = []
            for node, name in enumerate(machine.hosts):     # any of them sees the shared folder
                try:
                    host = connect(stack, self._records, machine, name, self._tick, self._say,
                                   count=1)
                    host.ask("attend.stop", {"folder": machine.run_folder, "node": node,
                                             "first_wait_s": uploads_s * self._run.has_ended,
                                             "grace_s": LEAVE_S})
                    hosts.append(host)
                except Unreachable:
                    if not hosts and name == machine.hosts[-1]:
                        raise
            place = {"folder": machine.folder, "run": os.path.basename(machine.run_folder or "")}
            if machine.release and hosts[0].ask("prepare.ready", place):
                self._fetch(hosts[0])
        machine.is_fetched = True
        self._records.store(machine)

    def _may_have_only_copy(self) -> bool:
        """Of a machine that does not answer."""
        machine, run = self.machine, self._run
        if self._records.read(f"../given-up-{machine.site}") is not None:
            return False
        run.ask()
        if machine.last_step is None:
            # A hub that was killed may not have written down the site's first save.
            is_unsure = not run.status or (run.start and run.start.has_hub and not run.is_live)
            machine.last_step = max(decisions.newest_step(run.status), 1 if is_unsure else 0)
        own = max(order(run.newest_copy()), order(fetched_copy(self._records, machine.site)))[1]
        others = {*self._answering()} - {machine.site}
        return max(decisions.safe_step(run.status, own, others), 0) < machine.last_step

    def _save_files(self, patience_s: float) -> str | None:
        """Returns why the machine must stay."""
        until, failures = time.monotonic() + patience_s, 0
        while True:
            try:
                self._leave()
                return None
            except (Failed, OSError) as why:
                return f"cannot fetch its files: {why}"
            except Unreachable as why:
                if time.monotonic() >= until:
                    return (f"it may have the only copy of a save, and does not answer ({why})"
                            if self._may_have_only_copy() else None)
                self._say(f"{why}; tries again, to fetch its files before the release")
            failures += 1
            self._pause(min(decisions.pause_s(failures), until - time.monotonic()))

    def _release(self) -> str | None:
        """Returns why it has failed."""
        for failures in range(1, RELEASE_TRIES + 1):
            try:
                provider.release(self.machine)
                return None
            except Failed as why:
                cause = str(why)
            self._pause(decisions.pause_s(failures) * (failures < RELEASE_TRIES))
        return cause

    def attempt(self, patience_s: float) -> bool:
        """Returns whether the machine is gone. patience_s: for one that does not answer."""
        machine, records = self.machine, self._records
        machine.is_leaving = True
        records.store(machine)
        if machine.start and not machine.hosts:
            if records.read(f"{machine.name}.start.code") is None:
                self._say(f"waits for the end of rent.start, and then releases {machine.name}")
            provider.await_start(records, machine, self._tick)
        has_files = machine.has_joined and not machine.is_fetched and not records.is_deleted()
        if not machine.release:
            with contextlib.suppress(Unreachable, Failed):
                if has_files:
                    self._leave()
            return True
        if cause := (self._save_files(patience_s) if has_files else None) or self._release():
            if cause != machine.kept_because:
                self._say(f"keeps machine {machine.name}, which may cost money: {cause}. If you "
                          "release it yourself, also delete "
                          f"{records.folder.absolute()}/{machine.name}.rented")
            machine.kept_because = cause
            records.store(machine)
            return False
        records.forget(machine)
        self._say(f"released machine {machine.name}")
        return True
