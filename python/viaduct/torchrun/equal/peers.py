"""Lets a parent call a function at another parent, or at itself. No torch."""
from __future__ import annotations

import itertools
import threading
from collections.abc import Mapping, Sequence
from typing import Any, Callable

from ..folder.exchange.wires import Wires

KEY = b"equal/calls"
Functions = Mapping[str, Callable[..., Any]]


class Peers:
    def __init__(self, wires: Wires) -> None:
        self._wires, self.spawn = wires, wires.spawn
        self._tickets, self._answered = itertools.count(), threading.Condition()
        self._answers: dict[int, dict[int, Any]] = {}

    def serve(self, called: Functions, sent: Functions) -> None:
        """Serves these functions.

        Each call gets a thread. What is sent runs in its sender's order, and must not wait.
        """
        def call(sender: int, ticket: int, name: str, *arguments: Any) -> None:
            self.spawn(lambda: self.send([sender], "answer", ticket, called[name](*arguments)))

        own: Functions = {"call": call, "answer": self._take}
        self._wires.listen(KEY, {**sent, **own})

    def send(self, ranks: Sequence[int], name: str, *arguments: Any) -> None:
        """Lets those ranks call sent[name](this rank, *arguments)."""
        self._wires.send(ranks, KEY, name, *arguments)

    def _take(self, sender: int, ticket: int, result: Any) -> None:
        with self._answered:
            self._answers[ticket][sender] = result
            self._answered.notify_all()

    def start(self, ranks: Sequence[int], name: str, *arguments: Any) -> Callable[[], list[Any]]:
        """Starts a call at those ranks, and returns a function that waits for their results."""
        ticket = next(self._tickets)
        answers = self._answers[ticket] = {}
        self.send(ranks, "call", ticket, name, *arguments)

        def results() -> list[Any]:
            self._wires.wait(self._answered, lambda: len(answers) == len(ranks))
            del self._answers[ticket]
            return [answers[rank] for rank in ranks]
        return results

    def call_all(self, ranks: Sequence[int], name: str, *arguments: Any) -> list[Any]:
        """Calls those ranks for their results. All that they sent before has arrived by then."""
        return self.start(ranks, name, *arguments)()

    def call(self, rank: int, name: str, *arguments: Any) -> Any:
        return self.call_all([rank], name, *arguments)[0]
