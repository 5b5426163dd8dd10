"""Lets the parents of all ranks share numbers. All of them make the same calls."""
from __future__ import annotations

from collections.abc import Iterable

from ...common.messages.mail import Mail
from ...common.messages.place import Place


def take(post: Mail, sender: int, key: bytes) -> set[int]:
    while not (message := post.take(sender, key, 3600)):
        pass
    return set(map(int, message[1].split()))


def union(post: Mail | None, place: Place, key: bytes, values: Iterable[int]) -> set[int]:
    """Returns the values of all ranks, when all have called this."""
    def send(to: Iterable[int]) -> None:
        assert post
        post.send(list(to), key, b" ".join(b"%d" % each for each in found), urgent=True)

    found = set(values)
    if post and place.rank:
        send([0])
        return take(post, 0, key)
    if post:
        found = found.union(*(take(post, rank, key) for rank in range(1, place.size)))
        send(range(1, place.size))
    return found
