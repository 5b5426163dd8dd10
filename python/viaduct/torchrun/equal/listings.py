"""Gives the entries of a folder the order of rank 0's disk. worker/preload/order.c asks. No torch.

Programs number their classes in that order. A sorted order would differ from the one that the
user's later scripts see.
"""
from __future__ import annotations

import array
import collections
import contextlib
import os
import socket
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Callable

from ...common.messages.mail import WorldLost
from .digests import Digests
from .places import INPUT, Places, existing

VARIABLE = "VIADUCT_ORDER"      # a folder with `socket`
ASKS_BEFORE_AHEAD = 16          # then an answer also covers the folders nearby
AHEAD_ENTRIES, AHEAD_S, FRESH_S = 20_000, 0.2, 30.0
TRIES = 3       # for a folder of which rank 0's site lacks entries; it may still be filling it
PAUSE_S, PAUSES_MAX = 0.2, 1500     # in all, while both sites fill a folder
KEPT_MAX = 1_000_000

Orders = dict[str, list[str]]   # by the digest of a folder's path, the digests of its names


def places_of(names: Sequence[bytes], order: Sequence[str],
              digest: Callable[[bytes], str]) -> tuple[list[int], bool]:
    """Returns each name's place, and whether the order has them all. Others follow by name."""
    rank = {each: at for at, each in enumerate(order)}
    keys = [-1 if name in (b".", b"..") else rank.get(digest(name), len(order)) for name in names]
    places = [0] * len(names)
    for place, at in enumerate(sorted(range(len(names)), key=lambda at: (keys[at], names[at]))):
        places[at] = place
    return places, len(order) not in keys


class Source:
    """Lists folders in the parent of rank 0."""

    def __init__(self, places: Places, digests: Digests) -> None:
        self._places, self._digests = places, digests
        self._sent: dict[int, set[str]] = collections.defaultdict(set)      # by the rank that asks

    def _list(self, folder: str) -> tuple[list[str], list[str]]:
        """Returns the order, and the subfolders."""
        entries: list[os.DirEntry[str]] = []
        with contextlib.suppress(OSError):
            if self._places.has_common_order(folder):
                entries = list(os.scandir(folder))
        return ([self._digests.of_text(each.name) for each in entries],
                [each.path for each in entries if each.is_dir(follow_symlinks=False)])

    def _nearby(self, folder: str, sent: set[str]) -> Iterator[tuple[str, list[str]]]:
        """Yields the orders of nearby folders, so that a folder per sample costs no round trip.

        It stays below a folder that the rank has listed, so it enters no unrelated tree.
        """
        if os.path.dirname(folder) not in sent:
            return
        with contextlib.suppress(OSError):
            waiting = [each.path for each in os.scandir(os.path.dirname(folder))
                       if each.path not in sent and each.is_dir(follow_symlinks=False)]
            waiting.sort(key=lambda each: each == folder)
            while waiting:
                order, below = self._list(path := waiting.pop())
                waiting += below
                yield path, order

    def orders(self, rank: int, paths: Sequence[str],
               looks_ahead: bool) -> tuple[list[str], Orders]:
        """Returns that folder's order, and those of others. paths: from Places.at()."""
        found, ahead, sent = existing(paths, os.path.isdir), Orders(), self._sent[rank]
        room, until_s = AHEAD_ENTRIES, time.monotonic() + AHEAD_S
        for path, order in self._nearby(found[0], sent) if found and looks_ahead else ():
            ahead[path], room = order, room - len(order) - 1
            if room < 0 or time.monotonic() > until_s:
                break
        if not found:
            return [], {}
        if len(sent) < KEPT_MAX:
            sent.update([found[0], *ahead])
        order = ahead.pop(found[0]) if found[0] in ahead else self._list(found[0])[0]
        return order, {self._digests.of_text(path): each for path, each in ahead.items()}


class Sorter:
    """Serves the processes of one rank at another site."""

    def __init__(self, places: Places, digests: Digests, roots: Mapping[str, Sequence[str]],
                 ask: Callable[[Sequence[str], bool], tuple[list[str], Orders]],
                 is_filling: Callable[[], bool] = bool,
                 differs: Callable[[str, bool], None] = lambda *_: None) -> None:
        """Sorts by the order of rank 0's site. roots: of that site. ask: calls Source.orders.

        is_filling: tells whether that site is writing files before its first step.
        differs: gets a folder that has other names there, and whether its path was relative.
        """
        self._is_filling, self._differs = is_filling, differs
        self._began_s, self._pauses = time.time(), 0
        self._places, self._digests, self._roots, self._ask = places, digests, roots, ask
        self._asks = 0
        self._ahead: dict[str, tuple[float, list[str]]] = {}
        self._kept: dict[str, tuple[bytes, int]] = {}   # by request: the answer and the tries left

    def _sort(self, paths: Sequence[str], names: Sequence[bytes]
              ) -> tuple[list[int], bool, int]:
        """Returns what places_of() does, and the number of entries at rank 0's site."""
        got_s, order = self._ahead.pop(self._digests.of_text(paths[0] or paths[1]), (-FRESH_S, []))
        if time.monotonic() < got_s + FRESH_S:
            places, is_whole = places_of(names, order, self._digests.of_bytes)
            if is_whole:
                return places, True, len(order)
        self._asks += 1
        order, ahead = self._ask(paths, self._asks > ASKS_BEFORE_AHEAD)
        self._ahead.update({path: (time.monotonic(), each) for path, each in ahead.items()})
        for path in list(self._ahead)[:-AHEAD_ENTRIES]:
            self._ahead.pop(path, None)
        return *places_of(names, order, self._digests.of_bytes), len(order)

    def _waits(self, folder: str) -> bool:
        """Pauses while rank 0's site unpacks its data and has no order yet. True: it has paused."""
        with contextlib.suppress(OSError):
            if (self._pauses < PAUSES_MAX and os.stat(folder).st_ctime > self._began_s
                    and (self._places.kind(folder) == INPUT or "/.cache/" in folder)
                    and self._is_filling()):
                self._pauses += 1
                time.sleep(PAUSE_S)
                return True
        return False

    def answer(self, request: bytes) -> bytes:
        """Returns the places of a request's names. An empty answer leaves the order as it is."""
        head, *names = request.removesuffix(b"\0").split(b"\0")
        folder = os.fsdecode(head[1:])
        if not (folder.startswith("/") and self._places.has_common_order(folder)):
            return b""
        answer, tries = self._kept.get(key := self._digests.of_bytes(request), (b"", TRIES))
        if tries:
            paths = self._places.at(self._roots, folder, is_relative := head.startswith(b"R"))
            places, is_whole, count = self._sort(paths, names)
            while not is_whole and self._waits(folder):
                places, is_whole, count = self._sort(paths, names)
            if count and not (is_whole and count == len(set(names) - {b".", b".."})):
                self._differs(folder, is_relative)
            answer = array.array("I", places).tobytes()
            if len(self._kept) < KEPT_MAX:
                self._kept[key] = answer, 0 if is_whole else tries - 1
        return answer


def listen(folder: str, answer: Callable[[bytes], bytes]) -> None:
    def serve(connection: socket.socket) -> None:
        with contextlib.suppress(OSError, WorldLost), connection, connection.makefile("rb") as file:
            connection.sendall(answer(b"".join(iter(lambda: file.read(1 << 16), b""))))

    def accept() -> None:
        while True:
            threading.Thread(target=serve, args=[listener.accept()[0]], daemon=True).start()

    listener, descriptor = socket.socket(socket.AF_UNIX), os.open(folder, os.O_PATH)
    listener.bind(f"/proc/self/fd/{descriptor}/socket")     # at most 107 bytes
    os.close(descriptor)
    listener.listen()
    threading.Thread(target=accept, name="viaduct-order", daemon=True).start()
