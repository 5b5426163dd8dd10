"""Copies files with rsync, over all connections to a host, and tells the progress."""
from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from ..common.size_text import size_text
from .cargo import File
from .children import LOOK_S, Child, Tick
from .records import sync
from .ssh import Host, Say

TELL_S = 10
SHARE_BYTES = 4 << 20       # a smaller share is not worth another rsync
SOURCE_VANISHED = 24


def _shares(files: Sequence[File], count: int) -> list[list[File]]:
    count = min(count, 1 + sum(file.size_bytes for file in files) // SHARE_BYTES)
    shares: list[list[File]] = [[] for _ in range(count)]
    sizes = [0] * count
    for file in sorted(files, key=lambda file: -file.size_bytes):
        lightest = sizes.index(min(sizes))
        shares[lightest].append(file)
        sizes[lightest] += file.size_bytes + 1
    return [share for share in shares if share]


def _listing(names: Iterable[str]) -> bytes:
    """rsync takes a name that begins with # for a comment."""
    return b"".join(b"./" + os.fsencode(name) + b"\0" for name in names)


class Transfers:
    def __init__(self, host: Host, rsync: str, tick: Tick, say: Say) -> None:
        """rsync: its path on the machine."""
        self._host, self._rsync, self._tick, self._say = host, rsync, tick, say

    def _follow(self, copies: Sequence[Child], what: str, done_bytes: int = 0,
                total_bytes: int = 0) -> None:
        moved = dict.fromkeys(copies, 0)
        due = time.monotonic() + TELL_S
        while any(copy.code is None for copy in copies):
            self._tick()
            time.sleep(LOOK_S)
            if time.monotonic() < due:
                continue
            due += TELL_S
            for copy in copies:
                if found := re.findall(r"([\d,]+) +\d+%", " ".join(copy.new_lines())):
                    moved[copy] = int(found[-1].replace(",", ""))
            self._say(f"{what}: {size_text(done_bytes + sum(moved.values()))}"
                      + (f" of {size_text(total_bytes)}" if total_bytes else ""))

    def send(self, what: str, files: Sequence[File], target: str, *options: str) -> None:
        if not files:
            return
        done_bytes, total_bytes = 0, sum(file.size_bytes for file in files)
        self._say(f"receives {what} ({size_text(total_bytes)})")
        for folder in dict.fromkeys(file.folder for file in files):
            chosen = [file for file in files if file.folder == folder]
            with contextlib.ExitStack() as stack:
                copies = [stack.enter_context(self._host.rsync(
                    connection, self._rsync,
                    ["--copy-links", "--no-implied-dirs", "--from0", "--files-from=-", *options,
                     f"{folder.absolute()}/", f"machine:{target}/"],
                    _listing(file.name for file in share)))
                    for connection, share in enumerate(_shares(chosen, self._host.connections))]
                self._follow(copies, f"receives {what}", done_bytes, total_bytes)
                for copy in copies:
                    self._host.check_rsync(copy)
            done_bytes += sum(file.size_bytes for file in chosen)

    def fetch(self, what: str, source: str, target: Path, *options: str,
              names: Sequence[str] | None = None) -> None:
        """Takes only plain files and folders, and links that stay inside. They are on the disk when
        it returns. names: only these."""
        target.mkdir(parents=True, exist_ok=True)
        which = ["--recursive"] if names is None else ["--from0", "--files-from=-"]
        words = [*which, "--links", "--safe-links", "--chmod=ug-s,u+rwX", *options,
                 f"machine:{source}/", f"{target.absolute()}/"]
        with self._host.rsync(0, self._rsync, words, _listing(names or ())) as copy:
            self._follow([copy], f"sends {what}")
            if copy.code != SOURCE_VANISHED:
                self._host.check_rsync(copy)
        for path in (*target.parents, target, *target.rglob("*")):
            if not path.is_symlink():
                sync(path)
