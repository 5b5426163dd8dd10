"""Finds the files of the folder that a process of this node has open, or open for writing."""
from __future__ import annotations

import contextlib
import fcntl
import os
import re
import signal
import stat
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Callable

from ..files import cached, disk, names

LEASES_MAX = 1000       # more of them take longer than a search of all processes
_SHARED = re.compile(rb"^0*(\w+)-0*(\w+) ...s ", re.MULTILINE)      # a line of /proc/PID/maps
_LOST_NAME = re.compile(r".* \(deleted\)|\.nfs[0-9a-f]{8,}", re.DOTALL)


def _names_in(folder: str) -> list[str]:
    try:
        return os.listdir(folder)
    except OSError:     # the process has ended, or is another user's
        return []


def is_writer(descriptor: str, file_path: str, mode: int = stat.S_IWUSR) -> bool:
    """Returns whether that descriptor in /proc has the file open for writing, or in `mode`.

    A container may have mounted the folder at a second path.
    """
    try:
        return bool(os.lstat(descriptor).st_mode & mode) and (
            os.readlink(descriptor) == file_path or os.path.samefile(descriptor, file_path))
    except OSError:
        return False


def has_lost_name(descriptor: str) -> bool:
    """Returns whether the name under which a file was opened is deleted. inotify is then silent."""
    try:
        return bool(_LOST_NAME.fullmatch(os.path.basename(os.readlink(descriptor))))
    except OSError:
        return False


@cached.access()
def _may_be_open(file_path: str, lease: int) -> bool:
    """Returns whether a file may be open, as a refused lease shows. Most network disks refuse."""
    try:
        if not stat.S_ISREG(os.lstat(file_path).st_mode):
            return False
        with open(file_path, "rb", buffering=0) as file:
            fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)    # SIGIO would end this process
            fcntl.fcntl(file, fcntl.F_SETLEASE, lease)
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        return False
    except OSError as error:
        return not disk.has_vanished(error)


def _may_have_writer(prefix: str, paths: Collection[str], lease: int = fcntl.F_RDLCK) -> bool:
    return len(paths) > LEASES_MAX or any(_may_be_open(prefix + path, lease) for path in paths)


def _descriptors(pid: str) -> Iterator[str]:
    return (f"/proc/{pid}/fd/{fd}" for fd in _names_in(f"/proc/{pid}/fd"))


def _mappings(pid: str, prefix: str) -> Iterator[str]:
    """Gives a link like that of a descriptor for each shared mapping below the prefix."""
    with contextlib.suppress(OSError):
        if os.fsencode(prefix) in (lines := Path(f"/proc/{pid}/maps").read_bytes()):
            for span in _SHARED.findall(lines):
                yield f"/proc/{pid}/map_files/{b'-'.join(span).decode()}"


def _search(prefix: str, paths: Collection[str], links_of: Callable[[str], Iterable[str]],
            mode: int = stat.S_IWUSR) -> dict[str, str]:
    def candidates(link: str) -> Iterable[str]:
        name = os.path.basename(target := os.readlink(link))
        # A hard link can outlast the name. A stat outside the folder could hang, so it is skipped.
        has_link = target.startswith(prefix) and _LOST_NAME.fullmatch(name) and (
            os.stat(link).st_nlink > name.startswith(".nfs"))
        return paths if has_link else by_name.get(name, ())

    found = {}
    by_name: dict[str, list[str]] = {}
    for path in paths:
        by_name.setdefault(os.path.basename(path), []).append(path)
    for pid in filter(str.isdecimal, _names_in("/proc")):
        for link in links_of(pid):
            with contextlib.suppress(OSError):
                for path in candidates(link):
                    if is_writer(link, prefix + path, mode):
                        found[path] = link
    return found


def held_files(root: Path, paths: Collection[str]) -> Iterable[str]:
    """Finds those of these paths that another process of this node has open or mapped."""
    def links_of(pid: str) -> Iterable[str]:
        return () if int(pid) == os.getpid() else [*_descriptors(pid), *_mappings(pid, prefix)]

    prefix = os.path.join(root, "")
    return _search(prefix, paths, links_of, stat.S_IRWXU) if _may_have_writer(
        prefix, paths, fcntl.F_WRLCK) else ()


def open_files(root: Path, paths: Collection[str]) -> dict[str, str]:
    """Finds those of these paths that this node has open for writing, each with a descriptor."""
    prefix = os.path.join(root, "")
    if not _may_have_writer(prefix, paths):
        return {}
    found = _search(prefix, paths, _descriptors)
    # A mapping outlasts its descriptor. That search is slower, so it is only for state.
    rest = {path for path in paths
            if not (path in found or names.is_log(path) or names.may_differ(path))}
    if _may_have_writer(prefix, rest):
        found.update(_search(prefix, rest, lambda pid: _mappings(pid, prefix)))
    return found
