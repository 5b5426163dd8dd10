"""What a file system like NFS needs: each node caches names, and an open file keeps its name.

A node reads a replaced file for as long as that file exists anywhere. And NFS cannot delete a file
that this node has open: it renames it to .nfsXXXX, so the file lives on and its folder is not
empty. So Viaduct keeps no file of the program open there, and can wait for its own short reads.

A deletion or a rename in the program returns only when Viaduct's current reads have ended. The old
file is then really gone, before any barrier that Viaduct does not see.

When a name changes on one node, all nodes open its directory before the call ends. That is what
makes NFS forget the names in a directory. Another site's write in place arrives as a rename, so
without it a node would read an older file than under `torchrun`.
"""
from __future__ import annotations

import contextlib
import ctypes
import os
import time
from collections.abc import Iterator
from pathlib import Path

from ....common import fresh

# statfs(2): ext2 to ext4, XFS, Btrfs, F2FS, bcachefs, ZFS, tmpfs, overlay, Lustre and GPFS.
_COHERENT = frozenset((0xEF53, 0x58465342, 0x9123683E, 0xF2F52010, 0xCA451A4E, 0x2FC12FC1,
                       0x01021994, 0x794C7630, 0x0BD00BD0, 0x47504653))
_STATFS_WORDS = 32      # more than struct statfs, whose first word is the type
_POLL_S = 0.001
_accesses: set[object] = set()


def is_cached(path: Path) -> bool:
    """Returns whether a path may lie on such a file system. A wrong yes is the harmless one."""
    answer = (ctypes.c_uint64 * _STATFS_WORDS)()
    for each in path, *path.parents:
        if not ctypes.CDLL(None).statfs(os.fsencode(each), answer):
            break
    return answer[0] & 0xFFFFFFFF not in _COHERENT


def refresh(folder: Path) -> None:
    """Makes this node see what other nodes have created, renamed and deleted in a folder."""
    try:
        os.close(os.open(folder, os.O_DIRECTORY))
    except OSError:     # the node may remember that this folder, or one above it, is missing
        fresh.renewed(folder / "any")


@contextlib.contextmanager
def access() -> Iterator[None]:
    """Marks a use of a file of the program. Each use must be short, and wait for nobody."""
    _accesses.add(token := object())
    try:
        yield
    finally:
        _accesses.remove(token)


def await_accesses() -> None:
    """Returns when this process has let go of all files that it uses now."""
    earlier = _accesses.copy()
    while not earlier.isdisjoint(_accesses.copy()):
        time.sleep(_POLL_S)
