"""The threads of a parent that work for the folder, and their messages to other parents."""
from __future__ import annotations

import collections
import json
import struct
import threading
from collections.abc import Mapping, Sequence
from typing import Callable, cast

from ....common.messages.mail import ANYONE, URGENT_BYTES_MAX, Mail, WorldLost
from ..files import entries

WAIT_S = 0.5        # a thread that waits looks so often whether the start has ended
_SIZES = struct.Struct("<QQ")       # of a message's JSON, and of the bytes behind it
Handlers = Mapping[str, Callable[..., None]]


class Wires:
    """Runs the threads and carries their messages. The first error of any thread ends them all."""

    def __init__(self, mail: Mail | None, rank: int, failed: Callable[[Exception], None]) -> None:
        """Begins without threads. mail: a single rank has none."""
        self.mail, self.rank, self._failed = cast(Mail, mail), rank, failed
        self.ended = threading.Event()
        self._error: Exception = WorldLost("the start has ended")
        self._sending, self._ending = threading.Lock(), threading.Lock()
        self._listeners: dict[bytes, Handlers] = {}

    def spawn(self, function: Callable[..., object], *arguments: object) -> threading.Thread:
        def guarded() -> None:
            try:
                function(*arguments)
            except Exception as error:
                with self._ending:
                    if self.ended.is_set():
                        return
                    self._error = error
                    self.ended.set()
                self._failed(error)
        thread = threading.Thread(target=guarded, name="viaduct-folder", daemon=True)
        thread.start()
        return thread

    def check(self) -> None:
        """Raises what has ended the threads."""
        if self.ended.is_set():
            raise self._error

    def wait(self, changed: threading.Condition, is_done: Callable[[], object]) -> None:
        with changed:
            while not changed.wait_for(is_done, WAIT_S):
                self.check()

    def send(self, to: Sequence[int], key: bytes, name: str, *arguments: object,
             data: bytes = b"") -> None:
        """Lets those ranks call handlers[name](sender, *arguments), and `data` if there is any."""
        if others := [rank for rank in to if rank != self.rank]:
            text = json.dumps([name, *arguments]).encode()
            whole = b"".join([_SIZES.pack(len(text), len(data)), text, data])
            with self._sending:
                for at in range(0, len(whole), URGENT_BYTES_MAX):
                    self.mail.send(others, key, whole[at:at + URGENT_BYTES_MAX], True)
        if self.rank in to:
            self._listeners[key][name](self.rank, *arguments, *[data] * bool(data))

    def listen(self, key: bytes, handlers: Handlers) -> None:
        """Passes each sender's messages in order to handlers, which must not wait for another."""
        self._listeners[key] = handlers
        if self.mail:
            self.spawn(self._dispatch, key, handlers)

    def _dispatch(self, key: bytes, handlers: Handlers) -> None:
        begun: dict[int, bytearray] = collections.defaultdict(bytearray)
        while not self.ended.is_set():
            if not (message := self.mail.take(ANYONE, key, WAIT_S)):
                continue
            sender = message[0]
            begun[sender] += message[1]
            text_bytes, data_bytes = _SIZES.unpack_from(begun[sender])
            if text_bytes + data_bytes > entries.JSON_BYTES_MAX:
                raise entries.Malformed(f"it has {text_bytes + data_bytes} bytes")
            if len(begun[sender]) >= _SIZES.size + text_bytes + data_bytes:
                whole = memoryview(begun.pop(sender))[_SIZES.size:]
                name, *arguments = entries.loads(bytes(whole[:text_bytes]))
                handlers[name](sender, *arguments, *[bytes(whole[text_bytes:])] * bool(data_bytes))
