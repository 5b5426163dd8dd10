"""Runs the user's commands that start and release a machine."""
from __future__ import annotations

import fcntl
import os
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

from .children import Child, Tick, last_words
from .errors import Failed
from .records import Machine, Records
from .ssh import HOST

# A command may hold a secret, so it travels in a variable.
EVALUATE = 'eval "$VIADUCT_COMMAND_TEXT"'
# The outer shell outlives a relay that is killed. Its input holds a lock until the command has
# ended, and no server that the command leaves behind inherits that lock.
WATCHED = (f"""(exec timeout -k 10 "$1" sh -c '{EVALUATE}' </dev/null >"$0.out" 2>"$0.err"); """
           'echo $? >"$0.code"')
START_S, RELEASE_S = 1800, 900
TIMED_OUT = "124"


def _options(machine: Machine, command: str | None, nodes: int = 0) -> dict[str, Any]:
    variables = {"VIADUCT_COMMAND_TEXT": command or "", "VIADUCT_MACHINE": machine.name,
                 "VIADUCT_NODES": str(nodes or len(machine.hosts)),
                 "VIADUCT_HOST": " ".join(machine.hosts)}
    return {"env": {**os.environ, **variables},
            "cwd": machine.directory if os.path.isdir(machine.directory) else "/"}


def _stem(records: Records, machine: Machine) -> Path:
    return (records.folder / f"{machine.name}.start").absolute()


def begin_start(records: Records, machine: Machine, nodes: int) -> None:
    """The machine's record must be on the disk before."""
    with open(_stem(records, machine), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        shell = subprocess.Popen(["sh", "-c", WATCHED, _stem(records, machine), str(START_S)],
                                 stdin=lock, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
                                 start_new_session=True, **_options(machine, machine.start, nodes))
    threading.Thread(target=shell.wait, daemon=True).start()


def await_start(records: Records, machine: Machine, tick: Tick) -> None:
    """Also for the command of an earlier relay. A release before its end would miss the machine."""
    if records.is_deleted():
        return
    with open(_stem(records, machine), "a") as lock:
        while True:
            try:
                return fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                tick()
                time.sleep(0.1)


def started_hosts(records: Records, machine: Machine, nodes: int) -> list[str]:
    code, output, errors = ((records.read(f"{machine.name}.start.{kind}") or "").strip()
                            for kind in ("code", "out", "err"))
    if code == TIMED_OUT:
        raise Failed(f"rent.start has not ended within {START_S} s")
    if code != "0":
        raise Failed(f"rent.start has ended with code {code}: {last_words(errors or output)}"
                     if code else "rent.start was interrupted")
    hosts = [line.strip() for line in output.splitlines() if line.strip()][-nodes:]
    if len(hosts) < nodes or not all(map(HOST.fullmatch, hosts)):
        raise Failed(f"rent.start must end with {nodes} line{'s' * (nodes > 1)} like "
                     f"ubuntu@203.0.113.7, but it has printed '{last_words(output, nodes)}'")
    return hosts


def release(machine: Machine) -> None:
    with Child(["sh", "-c", EVALUATE], b"", **_options(machine, machine.release)) as command:
        try:
            code = command.process.wait(RELEASE_S)
        except subprocess.TimeoutExpired:
            raise Failed(f"rent.release has not ended within {RELEASE_S} s") from None
        if code:
            raise Failed(f"rent.release has ended with code {code}: "
                         f"{last_words(command.errors() or command.output())}")
