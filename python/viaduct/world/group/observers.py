"""How other packages take part in the calls of groups that span sites."""
from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Callable, NamedTuple, Protocol

if TYPE_CHECKING:
    import torch

Gather = Callable[[bytes], list[bytes]]


class Codec(Protocol):
    """For one sum. Pieces are flat and on the CPU, and begin at multiples of 65,536 elements."""

    name: str

    def encode(self, piece: torch.Tensor, first: int) -> torch.Tensor:
        """Bytes (uint8) for this site's addend, of the elements from `first` on."""

    def decode(self, code: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
        """A new tensor with as many elements as `like`. Its dtype may be wider."""

    def encode_pieces(self, row: torch.Tensor, firsts: range) -> list[torch.Tensor]:
        """encode() of the pieces that divide this range of `row`, which is on a GPU."""

    def decode_pieces(self, codes: Sequence[torch.Tensor], row: torch.Tensor,
                      firsts: range) -> torch.Tensor:
        """The values of such codes, in one new tensor on that GPU."""


class Treatment(NamedTuple):
    """Of an all_reduce of gradients or weights. All ranks of the group choose alike."""

    codec: Codec | None = None
    inside: bool = False    # only this site's ranks count; a SUM is scaled up to the whole group


class Observer:
    """`ranks` are the members of the group, as ranks of the world."""

    def treat(self, ranks: Sequence[int], tensor: torch.Tensor) -> Treatment | None:
        """Before each all_reduce of a dense tensor, in the caller's thread."""
        return None

    def crosses(self, ranks: Sequence[int], call: str, size_bytes: int,
                treatment: Treatment | None) -> None:
        """Before each call that leaves the site, in the caller's thread.

        call: its name in torch.distributed. size_bytes: about what this site sends or receives for
        it, whichever is more, without a codec.
        """

    def barrier(self, ranks: Sequence[int], gather: Gather) -> None:
        """On each site's first member, in the group's thread, while all members wait in a barrier.

        gather gives these ranks each other's bytes. All must call it equally often.
        """


OBSERVERS: list[Observer] = []
