"""Finds programs whose ranks would not train together, and faults of containers. No torch.

A Python without the hook cannot tell of itself. Each one with the hook holds HOOKED open, so /proc
shows the others. The search ends with the process group: later processes are the rank's helpers.
"""
from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterable, Iterator, Mapping
from itertools import filterfalse
from pathlib import Path
from typing import Any, Callable

from ...common.process_status import status_of
from .. import channel, processes
from . import container, lending, needs
from .command import HOOK
from .needs import Lack

HOOKED, GROUPED = "hooked", "grouped"   # files in the folder of channel.VARIABLE
NO_GROUP = "no_process_group"
FIRST_LOOK_S, LAST_LOOK_S = 0.02, 1.0   # a container that lacks the program's file is soon gone
SLOWING, AGAIN_S = 1.03, 0.1


def no_group_text(size: int) -> str:
    return (f"the program has made no process group, so each of its {size} ranks works alone, and "
            "no gradient is shared. Turn on its option for distributed training; with Lightning, "
            f"set devices={size}")


def lone_ranks_text(folder: str, size: int) -> str:
    """Returns the message for the end of a program that has made no process group."""
    if Path(folder, HOOKED).exists():
        return no_group_text(size)
    return (f"the program has made no process group, so each of its {size} ranks has worked alone. "
            "None of its processes has loaded Viaduct's hook. If it starts Python through Docker, "
            "Podman or ssh, run Viaduct there instead")


def mark_hooked(folder: str) -> None:
    """Marks this process by a file that stays open. Forks inherit it, as they do the hook."""
    os.open(os.path.join(folder, HOOKED), os.O_RDONLY | os.O_CREAT, 0o600)


def mark_grouped(folder: str) -> None:
    Path(folder, GROUPED).touch()


def is_grouped(folder: str) -> bool:
    return Path(folder, GROUPED).exists()


def _holds(pid: int, path: str) -> bool:
    """Returns whether the process has that file open. A container may give it another path."""
    for descriptor in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(FileNotFoundError):
            link = f"/proc/{pid}/fd/{descriptor}"
            if os.readlink(link).endswith(f"/{HOOKED}") and os.path.samefile(link, path):
                return True
    return False


def _unhooked(pids: Iterable[int], mark: str) -> Iterator[tuple[int, str]]:
    """Yields the pid and command of each process that has PyTorch without the hook."""
    for pid in pids:
        with contextlib.suppress(OSError):
            if not _holds(pid, mark) and b"/libtorch" in Path(f"/proc/{pid}/maps").read_bytes():
                words = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").split("\0")
                yield pid, " ".join(map(os.path.basename, words[:2]))   # the others may be secrets


def _is_forked(pid: int) -> bool:
    """Returns whether that is the fork of a spare process, which has PyTorch before its hook."""
    status = status_of(pid)
    return status is not None and status.parent in processes.KEEPERS


def _is_helper(pid: int, mark: str) -> bool:
    """Returns whether a Python with the hook has started that process."""
    with contextlib.suppress(OSError):
        return any(_holds(each, mark) for each in processes.starters_of(pid))
    return True     # its starter has just ended


def _has_variables(pid: int, names: Iterable[str]) -> bool:
    pairs = os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes()).split("\0")
    environ = dict(pair.partition("=")[::2] for pair in pairs)
    return all(name in environ for name in names) and (
        HOOK in environ.get("PYTHONPATH", "").split(os.pathsep))


class Watch:
    """Looks, in the parent, at the processes of a program that has these variables."""

    def __init__(self, environ: Mapping[str, str], saves: str | None,
                 has_stepped: Callable[[], bool]) -> None:
        """Prepares the answers to the program's requests. saves: checkpoint.folder."""
        self._environ, self._saves, self._has_stepped = environ, saves, has_stepped
        self._folder = environ[channel.VARIABLE]
        self._is_unexplained = False    # a container has begun since the last Python with the hook
        self._has_entered = False       # such a Python has run in a container
        self._lacks: list[Lack] = []    # of the last Python
        self._hints: list[Lack] = []    # differences that need not matter
        self.requests: dict[str, Callable[..., Any]] = {
            container.ARRIVES: self._arrives, container.LACKS: self._note_lacks,
            container.LEND: lambda _pid, name: lending.copy_of(name, self._folder)}

    def _trains(self) -> bool:
        return self._has_stepped() or is_grouped(self._folder)

    def _arrives(self, pid: int, cwd: str, identity: list[int]) -> dict[str, Any]:
        self._is_unexplained, self._lacks, self._hints = False, [], []
        if not processes.is_contained(pid):
            return {}
        self._has_entered = True
        if self._trains():      # so this is a helper, such as an evaluation in a sandbox
            return {"trains": True}
        is_at_home = identity == needs.identity_of(".")
        has_own_network = processes.differs_in(pid, "ns/net")
        elsewhere = [] if is_at_home else needs.no_working_folder(os.getcwd())
        self._hints = elsewhere + [needs.NO_NETWORK] * has_own_network
        # A relative path would lead into a folder that only the container has.
        is_adrift = self._saves and not os.path.isabs(self._saves) and (
            identity != needs.identity_of(cwd))
        return {"trains": False, "needs": needs.of_program(self._environ, self._saves),
                "lacks": elsewhere if is_adrift else [], "has_own_network": has_own_network,
                "variables": needs.required_variables(self._environ)}

    def _note_lacks(self, _pid: int, rows: list[list[str]]) -> None:
        self._lacks = [Lack(*row) for row in rows]

    def _seen_lacks(self, pid: int) -> list[Lack]:
        """Returns what the container of a process without the hook lacks, as /proc shows it."""
        lacks = [need.lack() for need in needs.of_program(self._environ, self._saves)
                 if not need.is_met(f"/proc/{pid}/root")]
        if not _has_variables(pid, needs.required_variables(self._environ)):
            lacks.append(needs.NO_VARIABLES)
        cwd = f"/proc/{pid}/cwd"
        if lacks and needs.identity_of(cwd) not in map(needs.identity_of, (".", os.readlink(cwd))):
            lacks += needs.no_working_folder(os.getcwd())
        return lacks

    def _refusal(self, pid: int, command: str) -> str:
        with contextlib.suppress(OSError):
            if processes.is_contained(pid) and (lacks := self._seen_lacks(pid)):
                return f"site {self._environ['VIADUCT_SITE']}: {needs.refusal(lacks)}"
        return (f"`{command}` has loaded PyTorch without Viaduct's hook, so it cannot reach the "
                "other sites. Start Python 3.9 or newer without -I, -E and -S, and keep its "
                "environment: write PYTHONPATH=$PYTHONPATH:DIR instead of PYTHONPATH=DIR")

    def refuse_unhooked(self) -> None:
        """Raises Refused if PyTorch runs without the hook. Blocks until the program has a group."""
        before: set[tuple[int, str]] = set()
        pause_s, mark = FIRST_LOOK_S, os.path.join(self._folder, HOOKED)
        while not is_grouped(self._folder):
            pids = list(processes.descendants(os.getpid()))
            if not self._has_entered and any(
                    processes.is_contained(pid) and not _is_helper(pid, mark) for pid in pids):
                self._is_unexplained = True
            now = set(_unhooked(filterfalse(_is_forked, pids), mark))
            for pid, command in now & before:   # twice: a fork closes its files just before exec
                raise channel.Refused(self._refusal(pid, command))
            before, pause_s = now, min(SLOWING * pause_s, LAST_LOOK_S)
            time.sleep(AGAIN_S if now else pause_s)

    def explain(self, cause: str) -> str:
        """Adds what a container may have lacked to a failure before the first step; or nothing."""
        lacks = self._lacks + self._hints
        if self._is_unexplained and not self._has_entered:
            lacks = [need.lack() for need in needs.of_program(self._environ, self._saves)]
            lacks += needs.NO_VARIABLES, *needs.no_working_folder(os.getcwd())
            return ("the program has failed in a container, in which no Python has reached "
                    f"Viaduct. {needs.remedy(lacks)}. The error was: {cause}")
        if lacks and not self._lacks:
            return ("the program has failed, perhaps because its container lacks "
                    f"{needs.names(lacks)}. {needs.remedy(lacks)}. The error was: {cause}")
        return f"{needs.refusal(lacks)}. The error was: {cause}" if lacks else ""
