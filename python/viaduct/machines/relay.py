"""The background process of a run. It may be killed at any moment: the next one finds all that it
needs in RUN/state/machines, and the sites go on meanwhile.

It is a process of its own, because it must outlive a killed run, an `apply` and a Slurm job. Each
command of the user replaces it, so it has the present keys and variables.
"""
from __future__ import annotations

import contextlib
import fcntl
import os
import secrets
import signal
import sys
import threading
import time
from pathlib import Path

from .records import Records, Tally
from .run_view import STATUS_S, RunView
from .site import Site

LOOK_S = 0.2
TAKE_OVER_S = 120
ALONE_S = 60        # without a run and without a machine, it ends after so long


def _take_lock(records: Records, name: str) -> None:
    """The newest relay wins, because it has the user's present environment. Keeps the lock."""
    records.remove("relay")     # on a full disk, an older name must not stay
    records.note("relay", name)
    lock, until = os.open(records.folder / "lock", os.O_RDWR | os.O_CREAT, 0o600), time.monotonic()
    while True:
        try:
            return fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if records.read("relay") != name:       # a newer one waits, or the disk is full
                sys.exit(0)
            if time.monotonic() > until + TAKE_OVER_S:
                sys.exit("viaduct: an earlier relay of this run does not end; kill it")
            time.sleep(0.02)


def _forgive(records: Records) -> None:
    records.remove("*.failed")
    for path in records.folder.glob("*.tally"):
        tally = Tally.load(records, path.stem)
        tally.begin_again(tally.given)
        tally.store(records, path.stem)


def _serve(records: Records, program: Path, name: str) -> None:
    run, is_replaced = RunView(records, program), threading.Event()
    sites: dict[str, Site] = {}
    inherited = [machine.site for machine in records.rented()]

    def keep_asking() -> None:
        while not is_replaced.wait(STATUS_S):
            with contextlib.suppress(ValueError):
                run.ask()

    def look() -> None:
        run.look()
        names = [*(run.start.sites if run.start else ()), *inherited]
        served = {each for each, site in sites.items() if site.is_alive() or run.has_ended}
        new = [Site(each, records, run, sites, is_replaced) for each in {*names} - served]
        sites.update({site.name: site for site in new})
        for site in new:
            site.start()
        for site in sites.values():
            site.read_given()
        if records.read("relay") not in (name, None):
            is_replaced.set()

    signal.signal(signal.SIGTERM, lambda *_: is_replaced.set())
    run.look()
    run.ask()
    threading.Thread(target=keep_asking, daemon=True).start()
    used_at = time.monotonic()
    while not is_replaced.is_set() and time.monotonic() < used_at + ALONE_S:
        with contextlib.suppress(OSError):      # a network disk comes back
            look()
        if run.has_ended and not any(site.is_alive() for site in sites.values()):
            break
        if run.is_live or run.has_slurm_job or any(site.has_machine for site in sites.values()):
            used_at = time.monotonic()
        time.sleep(LOOK_S)
    is_replaced.set()
    for site in sites.values():
        site.join()


def start(directory: str, program: Path, forgives: bool) -> int:
    """Returns when the new process has taken over. forgives: sites that were given up, drained or
    often replaced begin again."""
    os.chdir(directory)
    records, name = Records(), secrets.token_hex(8)
    records.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    os.makedirs("log", exist_ok=True)
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))     # such as the lock of the run
    _take_lock(records, name)
    records.take_over()
    if forgives:
        _forgive(records)
    output = os.open("log/relay.out", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    if os.fork():
        return 0
    os.setsid()
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(output, 1)
    os.dup2(output, 2)
    _serve(records, program, name)
    return 0
