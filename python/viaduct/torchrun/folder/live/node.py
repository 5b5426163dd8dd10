"""Watches the folder on one node, and passes the requests of its processes to the keeper.

A request is a line with a word and numbers, and so is its answer. board.py and the preloaded
library ask.
"""
from __future__ import annotations

import contextlib
import itertools
import os
import select
import socket
import sys
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Callable

from ... import channel
from ..exchange.wires import WAIT_S, Wires
from ..files import cached, disk, names
from . import board, tails, writers
from .changes import APPENDED, EDITED, FOLDER, OPEN, RELISTED, WAY_BIT, WRITTEN, Changes

TO_NODE, TO_KEEPER = b"folder-node", b"folder-keeper"
REST_S = 0.005      # so that the writes of a large file cost few wake-ups
LINE_BYTES_MAX = 512
FULL_BYTES = 1 << 20


class Node:
    def __init__(self, root: Path, folder: str, wires: Wires, keeper: int,
                 written: Callable[[], Iterable[str]]) -> None:
        """Creates the node's board and socket, and starts to watch the folder.

        folder: the value of board.VARIABLE. keeper: the rank whose parent keeps the disk.
        written: gives the paths that the node's ranks have written since its last call.
        """
        self._root, self._wires, self._keeper = root, wires, keeper
        self._written = written
        with channel.naming_tmpdir():
            os.mkdir(folder)
            Path(folder, board.WORDS).write_bytes(bytes(board.WORDS_BYTES))
            # Not sparse: on a full disk, the preloaded library would lose its notes in silence.
            Path(folder, board.APPENDS).write_bytes(
                bytes(16 * board.APPEND_SLOTS + 8 * board.EDIT_SLOTS))
            if cached.is_cached(root):
                Path(folder, board.CACHED).touch()
        self.words = board.map_words(folder)
        self._appends = open(Path(folder, board.APPENDS), "rb", buffering=0)
        self._edits_ns: dict[int, int] = {}     # as last reported, by the inode of a large file
        self._editors: dict[int, str] = {}      # by inode: a descriptor that may still edit a log
        self._lock, self._changes = threading.RLock(), Changes(root)
        self._is_unanswered = False     # the keeper has hints of this node, and works on them
        self._tickets, self._answered = itertools.count(), threading.Condition()
        self._answers: dict[int, str] = {}
        self._listener, home = socket.socket(socket.AF_UNIX), os.open(folder, os.O_PATH)
        self._listener.bind(f"/proc/self/fd/{home}/{board.SOCKET}")
        os.close(home)
        self._listener.listen(socket.SOMAXCONN)
        self._read()
        wires.listen(TO_NODE, {"report": self._report, "words": self._show, "answer": self._answer,
                               "written": self._tell_written})
        wires.spawn(self._watch)
        wires.spawn(self._accept)

    # ---- changes ----
    def _read(self) -> bool:
        """Returns whether the keeper must look."""
        with self._lock:
            self.words[board.IS_DIRTY] = 1
            self._changes.read()
            is_dirty = self._changes.is_urgent or self._changes.is_blind or self._is_unanswered
            self.words[board.IS_DIRTY] = is_dirty
            return is_dirty

    def _watch(self) -> None:
        if self._changes.fd < 0:
            return
        ready = select.poll()
        ready.register(self._changes.fd, select.POLLIN)
        while not self._wires.ended.is_set():
            if ready.poll(1000 * WAIT_S):
                self._read()
                time.sleep(REST_S)
        with self._lock:
            os.close(self._changes.fd)
            self._changes.fd = -1

    def written_again(self) -> set[str]:
        """Returns the files that this node has written since its last report."""
        with self._lock:
            self._read()
            return {path for path, flags in self._changes.hints.items() if flags & WRITTEN}

    def _way(self, path: str) -> int:
        """Returns the hints that tell how the last writer of the file has opened it."""
        inode = (found := disk.look(self._root, path)).inode
        above, slot = divmod(inode, board.APPEND_SLOTS)
        way = self._word(board.APPEND_SLOTS + slot)
        flags = way % (1 << 32) << WAY_BIT if inode and way >> 32 == above % (1 << 32) else 0
        if found.size_bytes > tails.SAMPLE_BYTES:
            edit_ns = self._word(2 * board.APPEND_SLOTS + inode % board.EDIT_SLOTS)
            flags |= EDITED * (edit_ns != self._edits_ns.get(inode, 0))
            self._edits_ns[inode] = edit_ns
        if inode in self._editors and not writers.is_writer(self._editors[inode],
                                                            f"{self._root}/{path}"):
            del self._editors[inode]
            flags |= EDITED
        return flags | APPENDED * (0 < inode == self._word(slot))

    def _word(self, index: int) -> int:
        return int.from_bytes(os.pread(self._appends.fileno(), 8, 8 * index), sys.byteorder)

    def _report(self, keeper: int, folders: list[str], asked: list[str], links: list[str]) -> None:
        with self._lock:
            self.words[board.IS_DIRTY] = 1
            hints = self._changes.take(folders, asked, links)
            moment = self.words[board.BEGUN]
            self._is_unanswered = self._is_unanswered or bool(hints)
            self._read()
        hints = {path: flags | self._way(path) for path, flags in hints.items()}
        # Another process may have closed a log while its editor still has it open.
        closed = [path for path, flags in hints.items()
                  if flags & (EDITED | OPEN) == EDITED and names.is_log(path)]
        for path, descriptor in writers.open_files(self._root, closed).items():
            self._editors[disk.look(self._root, path).inode] = descriptor
        self._wires.send([keeper], TO_KEEPER, "hints", hints, self._changes.is_blind, moment)

    def _tell_written(self, keeper: int) -> None:
        """Sends the keeper the written paths, and whether a full disk may have lost records."""
        usage = os.fstatvfs(self._appends.fileno())
        is_full = usage.f_bavail * usage.f_frsize < FULL_BYTES
        self._wires.send([keeper], TO_KEEPER, "written", list(set(self._written())), is_full)

    def _show(self, _keeper: int, words: list[tuple[int, int]], ends_look: bool) -> None:
        for index, value in words:
            if index == board.IS_EXCUSED and self.words[index]:
                self.words[board.EXCUSED_NS] = time.monotonic_ns()
            self.words[index] = value
        if ends_look:
            with self._lock:
                self._is_unanswered = False
                self._read()

    # ---- requests ----
    def _accept(self) -> None:
        with self._listener:
            self._listener.settimeout(WAIT_S)
            while not self._wires.ended.is_set():
                with contextlib.suppress(socket.timeout):
                    self._wires.spawn(self._serve, self._listener.accept()[0])

    def _serve(self, connection: socket.socket) -> None:
        with contextlib.suppress(ConnectionError), connection, connection.makefile("rb") as lines:
            name, *words = lines.readline(LINE_BYTES_MAX).split() or [b""]
            if name == b"events":
                socket.send_fds(connection, [b"\n"], [self._changes.fd] * (self._changes.fd >= 0))
            elif name == b"tool":
                self._serve_tool(connection, words == [b"1"])
            elif name.isalpha() and all(map(bytes.isdigit, words)):
                answer = self._ask(name.decode(), list(map(int, words)))
                if answer.startswith("./"):     # sites may know one folder by different paths
                    answer = "" if "\n" in answer else str(self._root / answer)
                connection.sendall(os.fsencode(answer) + b"\n")

    def _serve_tool(self, connection: socket.socket, names_folder: bool) -> None:
        """Keeps placeholders out of the folder until a tool has closed this connection.

        posix_spawn may close it in the tool, so that call also sends the tool's pidfd.
        """
        self._ask("begin_tool", [int(names_folder)])
        with contextlib.suppress(ConnectionError), contextlib.ExitStack() as pidfds:
            connection.sendall(b"\n")
            self._await_readable(connection.fileno())
            for pidfd in socket.recv_fds(connection, 1, 1)[1]:
                pidfds.callback(os.close, pidfd)
                self._await_readable(pidfd)
            self._await_readable(connection.fileno())
        self._ask("end_tool", [])

    def _await_readable(self, descriptor: int) -> None:
        ready = select.poll()
        ready.register(descriptor, select.POLLIN)
        while not ready.poll(1000 * WAIT_S):
            self._wires.check()

    def _has_new_names(self) -> bool:
        """Returns whether this node may have changed a name that the keeper has not seen yet."""
        with self._lock:
            self._read()
            return self._is_unanswered or self._changes.is_blind or any(
                flags & (FOLDER | RELISTED) for flags in self._changes.hints.values())

    def _ask(self, name: str, numbers: list[int]) -> str:
        if name == "names":
            return self._ask("look", []) if self._has_new_names() else ""
        if name == "release":
            cached.await_accesses()
        is_local = name == "step" or (name == "look" and not self.words[board.HAS_OTHER_NODES])
        if is_local and not self._read():
            return ""
        ticket = next(self._tickets)
        self._wires.send([self._keeper], TO_KEEPER, "request", ticket, name, numbers)
        self._wires.wait(self._answered, lambda: ticket in self._answers)
        return self._answers.pop(ticket)

    def _answer(self, _keeper: int, ticket: int, text: str) -> None:
        with self._answered:
            self._answers[ticket] = text
            self._answered.notify_all()
