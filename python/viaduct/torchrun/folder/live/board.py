"""What the processes of a node know of the folder, as words of a file that all of them map.

While nothing changes, a step or a call costs a rank one system call and no message.
"""
from __future__ import annotations

import mmap
import os
import select
import socket
import time
from collections.abc import Sequence

from ....common.messages.mail import WorldLost

VARIABLE = "VIADUCT_FOLDER"     # a folder with these files; the preloaded library reads it
PATHS = "VIADUCT_FOLDER_PATHS"
BELOW_RANK = "VIADUCT_FOLDER_BELOW_RANK"    # tells the tools of a rank from its launchers
SOCKET, WORDS, APPENDS = "socket", "words", "appends"
CACHED = "cached"       # exists only if the program's folder lies on a file system like NFS
APPEND_SLOTS, EDIT_SLOTS, SITES_MAX = 1 << 16, 1 << 12, 16
(HAS_DOUBTS,        # a file is doubtful; the preloaded library reads this word
 HOLDS_NAMES,       # changes of other sites wait for their contents; the library reads this too
 IS_DIRTY,          # the node has seen a change that the other words do not include
 HAS_OTHER_NODES,   # they write to the same disk
 KEEPER,            # the rank whose parent keeps that disk
 STATE,             # twice the number of the last batch with state, plus 1 while a file is open
 SAVES,             # how many batches have had a file from which a program may resume
 WANTS_STEP,        # the keeper wants to hear of the next step
 IS_EXCUSED,        # a process of some site waits for the folder
 EXCUSED_NS,        # when that last held
 EXPECTS_FILES,
 RECEIVES,          # how many large calls the site's first rank is receiving
 BEGUN,             # one more than the last moment at which a rank of the node has begun a step
 CLOCK) = range(14)     # the batches of each site that the folder shows
ORDERED = CLOCK + SITES_MAX     # those that a call has asked for
WORDS_BYTES = 8 * (ORDERED + SITES_MAX)


def map_words(folder: str) -> memoryview:
    with open(os.path.join(folder, WORDS), "r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), WORDS_BYTES)).cast("Q")


class Board:
    """A program's access to the node's words and requests. Any thread may call it."""

    def __init__(self, folder: str, site_count: int) -> None:
        self._folder, self._site_count = os.open(folder, os.O_PATH), site_count
        self.words = map_words(folder)
        self._events = self.ask("events")

    def ask(self, name: str, *numbers: int) -> list[int]:
        """Waits until the node has served a request. Returns the descriptors of its answer."""
        try:
            with socket.socket(socket.AF_UNIX) as connection:
                connection.settimeout(None)     # the program may have set a default
                connection.connect(f"/proc/self/fd/{self._folder}/{SOCKET}")
                connection.sendall(" ".join([name, *map(str, numbers)]).encode() + b"\n")
                answer, descriptors, _, _ = socket.recv_fds(connection, 1, 1)
        except OSError:
            answer = b""
        if not answer:
            raise WorldLost("viaduct: the process that keeps checkpoint.folder has ended")
        for each in descriptors:
            os.set_inheritable(each, False)
        return descriptors

    def is_stale(self) -> bool:
        """Returns whether this node may have made a change that the words do not include."""
        unread = select.poll()
        for each in self._events:
            unread.register(each, select.POLLIN)
        # In this order, because the node sets the word before it reads the events.
        return bool(unread.poll(0) or self.words[IS_DIRTY])

    def clock(self) -> list[int]:
        """Returns a clock that covers all that this site has closed or seen so far."""
        if self.words[HAS_OTHER_NODES] or self.is_stale():
            self.ask("look")
        return list(self.words[CLOCK:CLOCK + self._site_count])

    def reach(self, clock: Sequence[int]) -> None:
        """Returns when the folder shows all that the clock covers."""
        if any(wanted > had for wanted, had in zip(clock, self.words[ORDERED:])):
            self.ask("reach", *clock)

    def excused_until_s(self) -> float:
        return time.monotonic() if self.words[IS_EXCUSED] else self.words[EXCUSED_NS] / 1e9

    def close(self) -> None:
        for each in self._folder, *self._events:
            os.close(each)
