"""Defines how other packages take part in the calls of groups that span sites."""
from __future__ import annotations

import bisect
import enum
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Callable, NamedTuple, Protocol

if TYPE_CHECKING:
    import torch

TOKEN_BYTES_MAX = 200


class Codec(Protocol):
    """Encodes and decodes the pieces of one sum.

    Pieces are flat and on the CPU, and all sites cut them alike.
    """

    name: str

    @property
    def encoding(self) -> int | None:
        """Returns its number in encoding.h, if each code of a piece fits into one message."""

    def after(self, first: int) -> Codec:
        """Returns the codec for the elements from `first` on, which it counts from 0."""

    def encode(self, piece: torch.Tensor, first: int) -> torch.Tensor:
        """Returns the bytes (uint8) for this site's addend, of the elements from `first` on."""

    def decode(self, code: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
        """Decodes into a new tensor with as many elements as `like`. Its dtype may be wider."""

    def encode_pieces(self, row: torch.Tensor, firsts: range) -> list[torch.Tensor]:
        """Returns encode() of the pieces that divide this range of `row`, which is on a GPU."""

    def decode_pieces(self, codes: Sequence[torch.Tensor], row: torch.Tensor,
                      firsts: range) -> torch.Tensor:
        """Returns the values of such codes, in one new tensor on that GPU."""


class Treatment(NamedTuple):
    """Says how to carry out an all_reduce of gradients or weights.

    All ranks of the group choose alike.
    """

    codec: Codec | None = None
    inside: bool = False    # only this site's ranks count; a SUM is scaled up to the whole group


class Vote:
    """Travels with a call that crosses, and finds out whether all members have given that word.

    A member without a vote does nothing more than usual, so no member needs to expect one.
    """

    def __init__(self, word: str) -> None:
        self.word = word    # one line, without tabs
        self.settle: Callable[[], None] = lambda: None      # waits for the end of the call
        self.is_unanimous = False


class Route(NamedTuple):
    """Says whether a call of the program stays inside the site. All members must choose alike."""

    stays: bool = False
    # Makes so many rows for the other sites' places in a gather, from a row of each member here.
    # Without it, they get copies of these rows.
    fill: Callable[[torch.Tensor, int], torch.Tensor] | None = None
    vote: Vote | None = None
    is_void: bool = False       # of a broadcast whose result nobody reads: it does nothing


class Observer:
    """Hears of the calls of groups that span sites, and may influence them.

    `ranks` are the members of the group, as ranks of the world.
    """

    def treat(self, ranks: Sequence[int], tensor: torch.Tensor) -> Treatment | None:
        """Chooses a treatment before each all_reduce of a dense tensor, in the caller's thread."""
        return None

    def route(self, ranks: Sequence[int], call: str, tensor: torch.Tensor | None) -> Route | None:
        """Chooses a route for a sum without a treatment, a gather, a broadcast or a barrier.

        It runs in the caller's thread, before crosses(). tensor: this rank's input.
        """
        return None

    def crosses(self, ranks: Sequence[int], call: str, size_bytes: int,
                treatment: Treatment | None) -> None:
        """Hears of each call before it leaves the site, in the caller's thread.

        call: its name in torch.distributed. size_bytes: about what this site sends or receives for
        it, whichever is more, without a codec.
        """

    def started(self, group: Any, work: Any) -> None:
        """Gets the group and the Work of each call, after crosses() and in the same thread."""

    def departs(self) -> str:
        """Returns a token for the changes of the folder that this site has made or seen.

        The rank that speaks to other sites asks in any thread, after its site's members have
        entered the call. A token is ASCII without a newline. Only one observer may give any.
        """
        return ""

    def arrives(self, token: str) -> None:
        """Takes another site's token, before any member here sees the call end. It may block."""

    def receives(self, change: int) -> None:
        """Hears +1 and -1 around the arrival of bulk data, of a call that all sites have begun.

        Files may yield to that, but must not stop: the sender may hold its GIL to wait for one.
        """

    def excused_until_s(self) -> float:
        """Returns the time.monotonic() until which the folder has held up a rank of the world."""
        return 0.0

    def expects_files(self) -> bool:
        """Returns whether a file is on its way to some site."""
        return False


class Order(enum.IntEnum):
    """Sets the order in which the observers are asked, whichever of them was added first.

    The first treatment or route ends the asking. So an observer that only listens in treat() or
    route() must come before those that choose there.
    """

    LENDING = enum.auto()       # listens in route()
    COMPARISON = enum.auto()    # listens in treat()
    FOLDER = enum.auto()
    SURVEY = enum.auto()        # listens in treat()
    METER = enum.auto()
    UNCOVERED = enum.auto()     # listens in treat()
    MARKS = enum.auto()         # chooses treatments
    DDP_SUMS = enum.auto()      # chooses a treatment for a sum that has no mark
    SAVES = enum.auto()
    SITE_WAITS = enum.auto()
    STEP_CALLS = enum.auto()    # listens in route()
    KEEPER = enum.auto()        # chooses routes


OBSERVERS: list[Observer] = []      # only observe() changes it
_orders: list[Order] = []           # of each of them


def observe(order: Order, observer: Observer) -> None:
    """Adds an observer at its place in the order."""
    at = bisect.bisect(_orders, order)
    _orders.insert(at, order)
    OBSERVERS.insert(at, observer)
