"""Lets one parent call a function at all parents, and collect the results."""
from __future__ import annotations

import itertools
import math
import threading
import time
from collections.abc import Mapping
from typing import Any, Callable

from ...common.messages.mail import Mail, WorldLost
from ...common.messages.place import Place
from ..folder.exchange.wires import Wires

KEY = b"life/calls"


class Calls:
    def __init__(self, place: Place, mail: Mail | None,
                 failed: Callable[[Exception], None]) -> None:
        self._size, self._wires = place.size, Wires(mail, place.rank, failed)
        self._functions: Mapping[str, Callable[..., Any]] = {}
        self._tickets, self._answered = itertools.count(), threading.Condition()
        self._answers: dict[int, dict[int, Any]] = {}
        self.woken = threading.Event()      # at rank 0

    def serve(self, functions: Mapping[str, Callable[..., Any]]) -> None:
        """Serves each call in a thread, so a function may wait for the other parents."""
        self._functions = {**functions, "echo": lambda: None}
        self._wires.listen(KEY, {"call": self._begin, "answer": self._take,
                                 "wake": lambda _sender: self.woken.set(),
                                 "tell": lambda rank, name, *more: functions[name](rank, *more)})

    def wake_leader(self) -> None:
        self._wires.send([0], KEY, "wake")

    def tell_leader(self, name: str, *arguments: Any) -> None:
        """Calls a quick function at rank 0, with this rank first, and does not wait for it."""
        self._wires.send([0], KEY, "tell", name, *arguments)

    def _begin(self, sender: int, ticket: int, name: str, *arguments: Any) -> None:
        self._wires.spawn(lambda: self._wires.send([sender], KEY, "answer", ticket,
                                                   self._functions[name](*arguments)))

    def _take(self, sender: int, ticket: int, result: Any) -> None:
        with self._answered:
            self._answers.get(ticket, {})[sender] = result     # the caller may have given up
            self._answered.notify_all()

    def __call__(self, name: str, *arguments: Any) -> list[Any]:
        """Returns the results by rank."""
        answers = self._ask(math.inf, name, *arguments)
        return [answers[rank] for rank in range(self._size)]

    def is_one_silent(self, limit_s: float) -> bool:
        """Returns whether a parent gives no answer in that time, although it has not died."""
        try:
            return len(self._ask(limit_s, "echo")) < self._size
        except WorldLost:
            return False

    def _ask(self, limit_s: float, name: str, *arguments: Any) -> dict[int, Any]:
        ticket, until_s = next(self._tickets), time.monotonic() + limit_s
        answers = self._answers[ticket] = {}
        self._wires.send(range(self._size), KEY, "call", ticket, name, *arguments)
        self._wires.wait(self._answered,
                         lambda: len(answers) == self._size or time.monotonic() > until_s)
        del self._answers[ticket]
        return answers
