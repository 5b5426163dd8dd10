"""Implements mail.Mail through the parameter servers.

It calls client/post.h by ctypes, and imports no torch.
"""
from __future__ import annotations

import atexit
import ctypes as c
import functools
import json
import math
import os
import struct
import threading
import time
import weakref
from collections.abc import Sequence
from typing import Any, Callable, NamedTuple

from ... import library
from .. import locks
from .mail import (
    ANYONE,
    BODY_BYTES_MAX,
    KEY_BYTES_MAX,
    ROW_KEY_BYTES_MAX,
    URGENT_BYTES_MAX,
    Row,
    WorldLost,
)
from .place import Place
from .relays import Relays, Server

MAIN_CHANNEL = 0        # it gets most connections of a site that has few
_DONE, _AGAIN, _LOST, _CLOSED, _DIED = range(5)     # enum viaduct_post_result
_NO_SUM = -1
_SLICE_MS = 100         # Python runs signal handlers only between two calls
_THREAD_SLICE_MS = 2000     # in the other threads, of which a parent has a dozen that only wait
_HEADER_BYTES = 120     # of a message's frame and its first TLS record, without the key


class _Line(c.Structure):
    _fields_ = [("address", c.c_char_p), ("site", c.c_uint32), ("slot", c.c_uint32),
                ("instance", c.c_uint32), ("urgent", c.c_bool)]


class _Config(c.Structure):
    _fields_ = [("run_dir", c.c_char_p), ("site", c.c_char_p), ("node_key", c.c_char_p),
                ("start", c.c_uint64), ("nonce", c.c_uint64), ("channel", c.c_uint32),
                ("rank", c.c_uint32), ("site_rank", c.c_uint32), ("site_count", c.c_uint32),
                ("line_count", c.c_uint32), ("site_index", c.POINTER(c.c_uint32)),
                ("site_ranks", c.POINTER(c.c_uint32)), ("line", c.POINTER(_Line)),
                ("lines_from", c.POINTER(c.c_uint64))]


class _Taken(c.Structure):
    _fields_ = [("item", c.c_void_p), ("body", c.c_void_p), ("size", c.c_uint32),
                ("sender", c.c_uint32)]


class _Way(NamedTuple):
    """Leads to some of a message's receivers, in the form that C takes."""

    lines: tuple[int, ...]
    ranks: bytes
    rank_count: int
    crossings: int


_POST, _ERROR, _BYTES = c.c_void_p, c.POINTER(library.Error), (c.c_void_p, c.c_uint32)
_FUNCTIONS: dict[str, Any] = {
    "open": c.CFUNCTYPE(c.c_int, c.POINTER(_Config), c.POINTER(_POST), _ERROR),
    "connect": c.CFUNCTYPE(c.c_int, _POST, c.c_uint32),
    "send": c.CFUNCTYPE(c.c_int, _POST, c.c_int32, *_BYTES, *_BYTES, *_BYTES, c.c_int32,
                        c.c_uint32),
    "take": c.CFUNCTYPE(c.c_int, _POST, c.c_int32, *_BYTES, c.POINTER(_Taken), c.c_uint32),
    "send_row": c.CFUNCTYPE(c.c_int, _POST, *_BYTES, *_BYTES, c.POINTER(Row), c.c_uint32),
    "take_row": c.CFUNCTYPE(c.c_int, _POST, c.c_int32, c.c_int, c.POINTER(Row), c.c_uint32),
    # It keeps the GIL, which takes milliseconds to get back from a busy thread.
    "release": c.PYFUNCTYPE(None, c.c_void_p),
    "loss": c.CFUNCTYPE(c.c_int, _POST, _ERROR),
    "close": c.CFUNCTYPE(c.c_int, _POST, c.c_uint32),
    "disown": c.CFUNCTYPE(None, _POST),
    "free": c.CFUNCTYPE(None, _POST),
}
_Body = c.c_char * BODY_BYTES_MAX
_open: set[Post] = set()


@functools.cache
def _load() -> dict[str, Callable[..., int]]:
    loaded = library.load()
    return {name: kind(("viaduct_post_" + name, loaded)) for name, kind in _FUNCTIONS.items()}


def _array(kind: Any, values: Sequence[object]) -> Any:
    return (kind * len(values))(*values)


def _config(place: Place, channel: int, told: dict[str, Any], relays: Relays) -> _Config:
    lines = [_Line(os.fsencode(server.address), server.site, server.slot, server.instance, urgent)
             for server, urgent in relays.lines]
    return _Config(
        run_dir=os.fsencode(told["run"]), site=told["site"].encode(),
        node_key=os.fsencode(told["node_key"]), start=place.start,
        nonce=int.from_bytes(os.urandom(8), "little"), channel=channel, rank=place.rank,
        site_rank=place.rank - place.ranks_of(place.site).start, site_count=len(place.sites),
        site_index=_array(c.c_uint32, [site.number for site in place.sites]),
        site_ranks=_array(c.c_uint32, [site.ranks for site in place.sites]),
        line_count=len(lines), line=_array(_Line, lines),
        lines_from=_array(c.c_uint64, [sum(1 << i for i in relays.lines_from(rank))
                                       for rank in range(place.size)]))


def _pointer(body: bytes | memoryview) -> tuple[object, int]:
    """Returns what ctypes takes as an address, and the size in bytes."""
    if isinstance(body, bytes):
        return body, len(body)
    view = memoryview(body)
    if view.readonly or not view.c_contiguous or not view.nbytes:
        return view.tobytes(), view.nbytes
    return c.byref(c.c_char.from_buffer(view)), view.nbytes


def _check_key(key: bytes, limit: int = KEY_BYTES_MAX) -> None:
    if not isinstance(key, bytes) or len(key) > limit:
        raise ValueError(f"a key has at most {limit} bytes, unlike {key!r}")


def _check_size(size: int, limit: float) -> None:
    if size > limit:
        raise ValueError(f"such a message has at most {limit} bytes, not {size}")


def _ways(relays: Relays, to: Sequence[int], urgent: bool) -> list[_Way]:
    return [_Way(lines, struct.pack(f"<{len(ranks)}H", *ranks), len(ranks),
                 relays.crossings(lines[0], ranks))
            for lines, ranks in relays.split(to, urgent).items()]


def _free(handle: c.c_void_p, pid: int) -> None:
    if os.getpid() == pid:
        _load()["free"](handle)


class Post:
    """Sends and receives a rank's messages on one channel.

    A rank's n-th Post of a channel talks to the n-th Posts of the other ranks.
    """

    def __init__(self, place: Place, channel: int) -> None:
        """Connects to the parameter servers. It waits for them, but for no other rank."""
        told = json.loads(place.servers)
        self.sent_bytes = 0     # that have left this site
        self._place, self._lib, self._pid = place, _load(), os.getpid()
        self._relays = Relays(place, [Server(**server) for server in told["servers"]],
                              channel == MAIN_CHANNEL)
        self._ways = functools.lru_cache(256)(functools.partial(_ways, self._relays))
        self._counting = locks.lock()
        self._handle, error = c.c_void_p(), library.Error()
        for server, _ in self._relays.lines:
            if not server.address:
                raise self._without(server, "it is not running")
        if self._lib["open"](_config(place, channel, told, self._relays), self._handle, error) < 0:
            raise WorldLost(f"{place.describe(place.rank)}: {error.text.decode(errors='replace')}")
        # Not in close(), because other threads may still be in a call then.
        weakref.finalize(self, _free, self._handle, self._pid).atexit = False
        self._finish("connect")
        _open.add(self)

    def _without(self, server: Server, cause: str) -> WorldLost:
        if cause.startswith("no answer"):
            cause += "; a firewall may drop the connection, or a NAT may have too few ports"
        return WorldLost(f"{self._place.describe(self._place.rank)} has lost parameter server "
                         f"{server.slot} (site {server.site_name}): {cause}")

    def _call(self, name: str, *arguments: object) -> int:
        if os.getpid() != self._pid:
            raise WorldLost("a forked process cannot use the connections of its rank")
        result = self._lib[name](self._handle, *arguments)
        if result != _LOST:
            return result
        error = library.Error()
        line = self._lib["loss"](self._handle, error)
        cause = error.text.decode(errors="replace") or "it has closed its connections"
        if line >= 0:
            raise self._without(self._relays.lines[line].server, cause)
        raise WorldLost(f"{self._place.describe(self._place.rank)}: {cause}")

    def _finish(self, name: str, *arguments: object) -> None:
        while self._call(name, *arguments, _SLICE_MS) == _AGAIN:
            pass

    def send(self, to: Sequence[int], key: bytes, body: bytes | memoryview,
             urgent: bool = False) -> None:
        """Sends a message to these ranks, as Mail describes.

        A message for a rank that has gone is dropped.
        """
        _check_key(key)
        pointer, size = _pointer(body)
        _check_size(size, URGENT_BYTES_MAX if urgent else BODY_BYTES_MAX)
        for lines, ranks, rank_count, crossings in self._ways(tuple(to), urgent):
            self._finish("send", lines[self._relays.first(key, len(lines))], ranks, rank_count,
                         key, len(key), pointer, size, _NO_SUM)
            with self._counting:
                self.sent_bytes += crossings * (_HEADER_BYTES + len(key) + size)

    def send_row(self, to: Sequence[int], row: Row, urgent: bool,
                 meanwhile: Callable[[], None]) -> None:
        """Sends a row as Mail describes. Its messages take the servers of a site in turn."""
        _check_key(row.key, ROW_KEY_BYTES_MAX)
        _check_size(row.size_bytes, URGENT_BYTES_MAX if urgent else math.inf)
        open_ways = [(way, 0) for way in self._ways(tuple(to), urgent)]
        while open_ways:
            way, before = open_ways.pop(0)
            row.done_bytes, count = before, len(way.lines)
            first = self._relays.first(row.key, count)
            lines = struct.pack(f"{count}b", *way.lines[first:], *way.lines[:first])
            is_whole = self._call("send_row", lines, count, way.ranks, way.rank_count, row,
                                  _SLICE_MS) == _DONE
            size = row.done_bytes - before
            headers = (size // BODY_BYTES_MAX + is_whole) * (_HEADER_BYTES + row.key_bytes)
            with self._counting:
                self.sent_bytes += way.crossings * (headers + size)
            if not is_whole:
                open_ways.append((way, row.done_bytes))
                meanwhile()

    def is_dialled(self, rank: int) -> bool:
        return self._relays.is_dialled(rank)

    def add(self, ranks: Sequence[int], row: Row, encoding: int, turn: int) -> None:
        """Gives an addend to a server, as Mail describes."""
        _check_key(row.key, ROW_KEY_BYTES_MAX)
        _check_size(row.size_bytes, BODY_BYTES_MAX - 1)
        key = row.key + b"/0"
        self._finish("send", self._relays.common_line(ranks, turn),
                     struct.pack(f"<{len(ranks)}H", *ranks), len(ranks), key, len(key),
                     row.address, row.size_bytes, encoding)
        with self._counting:
            self.sent_bytes += _HEADER_BYTES + len(key) + row.size_bytes

    def _gone(self, sender: int, result: int) -> WorldLost:
        how = "has ended" if result == _CLOSED else "has died or lost its connection"
        return WorldLost(f"{self._place.describe(sender)} {how}")

    def take_row(self, sender: int, row: Row, use: int, timeout_s: float) -> bool:
        """Receives a row, or a part of it, as Mail describes."""
        _check_key(row.key, ROW_KEY_BYTES_MAX)
        self._relays.check(sender)
        wait_ms = math.ceil(max(0, min(timeout_s * 1000, _SLICE_MS)))
        result = self._call("take_row", sender, use, row, wait_ms)
        if result not in (_DONE, _AGAIN):
            raise self._gone(sender, result)
        return result == _DONE

    def take(self, sender: int, key: bytes, timeout_s: float) -> tuple[int, bytearray] | None:
        """Returns a sender and its next message, or None after the timeout, as Mail describes.

        With ANYONE, the death of any rank is a loss, but its close() is not.
        """
        _check_key(key)
        if sender != ANYONE:
            self._relays.check(sender)
        taken, deadline = _Taken(), time.monotonic() + timeout_s
        slice_ms = _SLICE_MS
        while True:
            wait_ms = math.ceil(max(0, min((deadline - time.monotonic()) * 1000, slice_ms)))
            result = self._call("take", sender, key, len(key), taken, wait_ms)
            if result == _DONE:
                body = bytearray(memoryview(_Body.from_address(taken.body))[:taken.size])
                self._lib["release"](taken.item)
                return taken.sender, body
            if result != _AGAIN:
                raise self._gone(taken.sender, result)
            if not wait_ms:
                return None
            if threading.get_ident() != threading.main_thread().ident:
                slice_ms = _THREAD_SLICE_MS

    def close(self) -> None:
        """Closes the connections, and returns when the servers hold all that was sent.

        After a loss, the receivers raise.
        """
        if os.getpid() == self._pid:
            self._finish("close")
        _open.discard(self)

    def disown(self) -> None:
        """Closes the sockets in a forked child, where they would hide the death of the rank."""
        self._lib["disown"](self._handle)


@atexit.register
def _close_all() -> None:
    for post in list(_open):
        post.close()


def _disown_all() -> None:
    while _open:
        _open.pop().disown()


os.register_at_fork(after_in_child=_disown_all)
