"""Connects one rank to the run. It calls client/link.h by ctypes, and imports no torch.

A round is one exchange, and version N + 1 is the sum of round N over all sites. Each rank gives and
takes its own tensors, and never talks to the other ranks of its site. Calls release the GIL.
"""
from __future__ import annotations

import ctypes as c
import functools
import json
import os
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Callable, NamedTuple

from ... import library
from ...errors import JOB_FAILED, ViaductError
from ..timing import Times

WRONG_USE = -2
SERVERS_WAIT_S = 30
STOP_REASONS = ("finished", "requested", "failed", "drained")   # enum stop_why
ENCODINGS = {"none": 0, "int8": 1, "int4": 2, "bf16": 4}        # enum encoding


class Span(NamedTuple):
    """Locates a part of a box in memory."""

    address: int
    size_bytes: int


class Totals(NamedTuple):
    """Describes the steps that a contribution newly commits. All ranks of a site give the same."""

    step: int = 0
    epoch: int = 0
    meets: bool = False
    last: bool = False
    samples: int = 0
    loss_sum: float = 0.0
    weight: float = 0.0
    lr: float = 0.0
    offered: int = 0    # with a hub, before the site trains: the newest step that it can read
    has_quorum: bool = False    # of the spec: the coordinator times the contributions
    merges: int = 0             # 1: a round of local steps ends; 2: a check inside one


class Stopped(Exception):
    """Reports that the run ends, or this site's part in it. `why` is one of STOP_REASONS."""

    def __init__(self, why: str = "requested") -> None:
        super().__init__(why)
        self.why = why


class _Tensor(c.Structure):
    _fields_ = [("name", c.c_char_p), ("elems", c.c_uint64), ("exact", c.c_bool)]


class _Place(c.Structure):
    _fields_ = [("job", c.c_char * 40), ("site", c.c_uint32), ("generation", c.c_uint32),
                ("encoding", c.c_uint32)]


class _Totals(c.Structure):
    _fields_ = [("step", c.c_uint64), ("samples", c.c_uint64), ("loss_sum", c.c_double),
                ("weight", c.c_double), ("lr", c.c_float), ("epoch", c.c_uint32),
                ("meets", c.c_bool), ("last", c.c_bool), ("offered", c.c_uint64),
                ("has_quorum", c.c_bool), ("merges", c.c_uint8)]


class _Server(c.Structure):
    _fields_ = [("address", c.c_char * 512), ("site_name", c.c_char * 64), ("site", c.c_uint32),
                ("instance", c.c_uint32), ("public", c.c_bool), ("expected", c.c_bool)]


_LINK, _ERROR, _OUT = c.c_void_p, c.POINTER(library.Error), c.POINTER(c.c_uint64)
_FUNCTIONS: dict[str, tuple[Any, list[Any]]] = {
    "open": (c.c_int, [c.POINTER(_Tensor), c.c_uint32, c.c_uint32, c.c_uint32,
                       c.POINTER(_LINK), c.POINTER(_Place), _ERROR]),
    "outbox": (c.c_void_p, [_LINK, c.c_uint32]),
    "inbox": (c.c_void_p, [_LINK, c.c_uint32]),
    "codebox": (c.c_void_p, [_LINK, c.c_uint32, _OUT]),
    "received": (c.c_uint64, [_LINK, c.c_uint32]),
    "wait": (c.c_int, [_LINK, c.c_uint64, _OUT, _ERROR]),
    "give": (c.c_int, [_LINK, c.c_uint64, _OUT, c.c_uint32, c.POINTER(_Totals), c.c_bool, _ERROR]),
    "hold_from": (None, [_LINK, c.c_uint32]),
    "arrived_once": (None, [_LINK, c.c_void_p]),
    "peek": (c.c_uint64, [_LINK, c.c_uint32, c.c_void_p, c.c_uint64]),
    "order": (c.c_bool, [_LINK, _OUT, _OUT]),
    "saved": (c.c_int, [_LINK, c.c_uint64, c.c_bool, c.c_char_p, c.c_char_p, _ERROR]),
    "sealed": (c.c_int, [_LINK, c.c_uint64, _ERROR]),
    "finish": (c.c_int, [_LINK, _ERROR]),
    "value": (c.c_int, [_LINK, c.c_char_p, c.c_double, c.c_uint64, _ERROR]),
    "notice": (c.c_int, [_LINK, c.c_char_p, c.c_uint64, c.c_char_p, _ERROR]),
    "waits_for": (c.c_int, [_LINK, c.c_char_p, _ERROR]),
    "server": (c.c_bool, [_LINK, c.c_uint32, c.c_uint32, c.POINTER(_Server)]),
    "sent": (None, [_LINK, c.c_uint64]),
    "times": (None, [_LINK, c.c_uint64, *[c.c_float] * 4]),
    "has_secret": (c.c_bool, [c.c_void_p, c.c_char_p]),
    "progress": (None, [_LINK]),
    "fail": (None, [_LINK, c.c_int, c.c_char_p]),
    "copy": (None, [c.c_void_p, c.c_void_p, c.c_uint64]),
    "code_words": (c.c_uint64, [c.c_uint64, c.c_double]),
    "encode": (None, [c.c_void_p, c.c_uint64, c.c_double, c.c_void_p]),
    "decode": (c.c_char_p, [c.c_void_p, c.c_uint64, c.c_double, c.c_void_p, c.c_uint64, c.c_float]),
    "leave": (None, [_LINK]),
    "free": (None, [_LINK]),
}


@functools.cache
def _load() -> Any:
    loaded = library.load()
    if not all(hasattr(loaded, "viaduct_link_" + name) for name in _FUNCTIONS):
        raise ImportError(f"viaduct: {library.places()[0]} is older than this Python package. "
                          "Install both from one version.")
    for name, (result, arguments) in _FUNCTIONS.items():
        function = getattr(loaded, "viaduct_link_" + name)
        function.restype, function.argtypes = result, arguments
    return loaded


def copy_uncached(to: int, source: int, size_bytes: int) -> None:
    """Copies bytes between addresses past the CPU's cache, for data that nobody reads soon."""
    _load().viaduct_link_copy(to, source, size_bytes)


def _checked(function: Callable[..., int], *arguments: object) -> None:
    error = library.Error()
    code = function(*arguments, error)
    if code < 0:
        raise ViaductError(error.text.decode(errors="replace"), code)
    if code > 0:
        raise Stopped(STOP_REASONS[code - 1])


def _text(text: str) -> bytes:
    return text.replace("\0", " ").encode(errors="replace")


class Link:
    """Carries the rounds and the reports of a rank that has joined a run.

    wait() and give() belong to one thread.
    """

    def __init__(self, tensors: Sequence[tuple[str, int, bool]], own: range) -> None:
        """Blocks until the run has accepted this rank.

        tensors: name, fp32 elements, and whether no codec may round them; the same on all ranks.
        own: those that this rank gives and takes. Each belongs to one rank of a site.
        """
        if len(own) > 1 and own.step != 1:
            raise ValueError(f"a rank's own tensors must follow each other, unlike {own}")
        self._lib, self._own, self._pid = _load(), own, os.getpid()
        self._handle = c.c_void_p()
        self._idle = threading.Condition()
        self._calls, self._left = 0, False
        self.public_sites = 0       # as viaduct_link_server takes them
        self.stopped = False        # a call has raised Stopped
        self.before_free: list[Callable[[], None]] = []     # leave() calls them, to unpin boxes
        declared = (_Tensor * len(tensors))(*(_Tensor(name.encode(), elements, exact)
                                              for name, elements, exact in tensors))
        place = _Place()
        _checked(self._lib.viaduct_link_open, declared, len(tensors), own.start, len(own),
                 c.byref(self._handle), place)
        self.job: str = place.job.decode()
        self.site: int = place.site
        self.generation: int = place.generation
        self.encoding: int = place.encoding     # of tensors that are not exact

    @contextmanager
    def _held(self) -> Iterator[bool]:
        """Yields whether the link is open. If so, leave() does not free it meanwhile."""
        if os.getpid() != self._pid:        # a forked child has none of its threads
            yield False
            return
        with self._idle:
            self._calls += 1
            is_open = not self._left
        try:
            yield is_open
        finally:
            with self._idle:
                self._calls -= 1
                self._idle.notify_all()

    def _call(self, function: Callable[..., int], *arguments: object) -> None:
        with self._held() as is_open:
            if not is_open:
                raise ViaductError("this process has left the run", WRONG_USE)
            try:
                _checked(function, self._handle, *arguments)
            except Stopped:
                self.stopped = True
                raise

    def _tell(self, function: Callable[..., int], *arguments: object) -> None:
        """Calls the library if the link is open, because nobody listens after leave()."""
        with self._held() as is_open:
            if is_open:
                _checked(function, self._handle, *arguments)

    def _of_tensor(self, function: Callable[..., int], tensor: int, *more: object) -> int:
        if self._left:
            raise ViaductError("this process has left the run", WRONG_USE)
        if tensor not in self._own:
            raise IndexError(f"this rank does not own tensor {tensor}")
        return int(function(self._handle, tensor, *more) or 0)

    def outbox(self, tensor: int) -> int:
        """Returns the address of what the rank gives of an own tensor, valid until leave()."""
        return self._of_tensor(self._lib.viaduct_link_outbox, tensor)

    def inbox(self, tensor: int) -> int:
        """Returns the address of an own tensor's sum, valid until leave().

        Elements beyond received() are stale.
        """
        return self._of_tensor(self._lib.viaduct_link_inbox, tensor)

    def codebox(self, tensor: int) -> Span:
        """Returns the room for a tensor's bytes of encoding_write, if the caller encodes it.

        It is empty without a codec. The codes of own tensors follow each other without gaps.
        """
        size_bytes = c.c_uint64()
        address = self._of_tensor(self._lib.viaduct_link_codebox, tensor, size_bytes)
        return Span(address, size_bytes.value)

    def received(self, tensor: int) -> int:
        """Returns how many leading elements of an own tensor the version in the inbox has."""
        return self._of_tensor(self._lib.viaduct_link_received, tensor)

    def wait(self, at_least: int) -> int:
        """Fetches the newest version, once it is `at_least` and the site takes part; returns it.

        After give() it also waits for that round. The inbox stays as it is until the next wait().
        """
        version = c.c_uint64()
        self._call(self._lib.viaduct_link_wait, at_least, version)
        return version.value

    def give(self, round: int, used: Mapping[int, int], totals: Totals, raw: bool = False,
             encoded: Iterable[int] = ()) -> None:
        """Contributes the leading `used` elements of own tensors, and returns at once.

        They must stay as they are until the next wait() returns. A round that is committed ignores
        this. raw: without the run's codec. encoded: whole tensors of `used`, in the codebox.
        """
        in_codebox = set(encoded)
        rows = (c.c_uint64 * (3 * len(used)))(*(n for tensor, elements in used.items()
                                                for n in (tensor, elements, tensor in in_codebox)))
        self._call(self._lib.viaduct_link_give, round, rows, len(used),
                   _Totals(**totals._asdict()), raw)

    def hold_from(self, tensor: int) -> None:
        """Tells the link that the own tensors from this one on are not written yet.

        The link sends those before it meanwhile. The last call names the end of `own`. Call it
        before give() and after it.
        """
        with self._held() as is_open:
            if is_open:
                self._lib.viaduct_link_hold_from(self._handle, tensor)

    def arrived_once(self) -> bytes:
        """Returns a byte for each own tensor: 1 if the inbox got it exactly once since give().

        If that still holds after the wait, all that was read of it meanwhile is of that version. It
        also works during a wait().
        """
        found = c.create_string_buffer(len(self._own))
        with self._held() as is_open:
            if is_open:
                self._lib.viaduct_link_arrived_once(self._handle, found)
        return found.raw

    def peek(self, tensor: int) -> bytes:
        """Returns a copy of what the inbox has of an own tensor, also during a wait()."""
        with self._held():
            peek = functools.partial(self._of_tensor, self._lib.viaduct_link_peek, tensor)
            found = c.create_string_buffer(peek(None, 0))
            size_bytes = peek(found, len(found))
        return found.raw[:size_bytes]

    def order(self) -> tuple[int, int] | None:
        """Blocks until commits have ended and a seal must be saved: (version, step), each once.

        For a thread of its own. None: the link has ended.
        """
        version, step = c.c_uint64(), c.c_uint64()
        with self._held() as is_open:
            if is_open and self._lib.viaduct_link_order(self._handle, version, step):
                return version.value, step.value
        return None

    def saved(self, step: int, final: bool, error: str = "", summary: str = "") -> None:
        """Reports that the site's checkpoint of that step is published, or `error` says why not.

        Only the site's rank 0 calls it.
        """
        self._tell(self._lib.viaduct_link_saved, step, final, _text(error), _text(summary))

    def sealed(self, step: int) -> None:
        """Reports a seal inside a round of local steps, so that it counts as progress.

        Only the site's rank 0 calls it.
        """
        self._tell(self._lib.viaduct_link_sealed, step)

    def finish(self) -> None:
        """Waits until the coordinator knows the site's last checkpoint; the loop is then over."""
        self._call(self._lib.viaduct_link_finish)

    def value(self, name: str, value: float, step: int) -> None:
        """Sends a value to the metrics of a step, counted from 0."""
        self._tell(self._lib.viaduct_link_value, _text(name), value, step)

    def notice(self, kind: str, step: int, text: str) -> None:
        """Sends a notice to the user's terminal and the report.

        kind: 1 to 31 letters, digits and _./-
        """
        self._tell(self._lib.viaduct_link_notice, _text(kind), step, _text(text))

    def has_secret(self, text: str) -> bool:
        """Returns whether a notice would mask or cut a part of that text."""
        with self._held() as is_open:
            return not is_open or bool(self._lib.viaduct_link_has_secret(self._handle, _text(text)))

    def waits_for(self, text: str) -> None:
        """Shows "site S waits for TEXT" in the status, until the next call or this rank's end.

        "" ends the wait. For one rank of each site, from any thread; it returns at once.
        """
        self._tell(self._lib.viaduct_link_waits_for, _text(text))

    def _servers(self) -> list[_Server]:
        found: list[_Server] = []
        with self._held() as is_open:
            if not is_open:
                raise ViaductError("this process has left the run", WRONG_USE)
            while self._lib.viaduct_link_server(self._handle, len(found), self.public_sites,
                                                server := _Server()):
                found.append(server)
        return found

    def servers(self) -> str:
        """Returns how a process on this node reaches the present parameter servers, for Place.

        Call it when the sites of a start are known. It waits for servers that are starting.
        """
        deadline = time.monotonic() + SERVERS_WAIT_S
        found = self._servers()
        while any(s.expected and not s.address for s in found) and time.monotonic() < deadline:
            time.sleep(0.05)
            found = self._servers()
        servers = [{"slot": slot, "site": s.site, "site_name": s.site_name.decode(),
                    "instance": s.instance, "address": os.fsdecode(s.address), "public": s.public}
                   for slot, s in enumerate(found)]
        return json.dumps({"run": os.path.abspath(os.environ["VIADUCT_RUN"]),
                           "site": os.environ["VIADUCT_SITE"], "servers": servers,
                           "node_key": os.environ.get("VIADUCT_NODE_FILES", "")})

    def sent(self, size_bytes: int) -> None:
        """Tells the run how many bytes this rank's Posts have sent to other sites so far."""
        with self._held() as is_open:
            if is_open:
                self._lib.viaduct_link_sent(self._handle, size_bytes)

    def times(self, step: int, times: Times) -> None:
        """Reports the times of one step, counted from 1."""
        with self._held() as is_open:
            if is_open:
                self._lib.viaduct_link_times(self._handle, step, *times)

    def progress(self) -> None:
        """Tells the run that the script gets on, although no round ends."""
        with self._held() as is_open:
            if is_open:
                self._lib.viaduct_link_progress(self._handle)

    def fail(self, text: str, code: int = JOB_FAILED) -> None:
        """Ends the job with this text. Returns when the run stops; order() works until then."""
        with self._held() as is_open:
            if is_open:
                self._lib.viaduct_link_fail(self._handle, code, _text(text))

    def leave(self) -> None:
        """Ends the link and frees the boxes. Calls that wait in other threads return."""
        if os.getpid() != self._pid:
            return
        with self._idle:
            if self._left:
                return
            self._left = True
        self._lib.viaduct_link_leave(self._handle)
        with self._idle:
            self._idle.wait_for(lambda: self._calls == 0)
        for call in self.before_free:
            call()
        self._lib.viaduct_link_free(self._handle)
