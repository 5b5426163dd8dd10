"""Orders the files: each message on which a result depends carries its site's token. No torch."""
from __future__ import annotations

from ....common.messages.mail import URGENT_BYTES_MAX
from ..observers import OBSERVERS, TOKEN_BYTES_MAX

STAMP_BYTES_MAX = TOKEN_BYTES_MAX + 1
NO_STAMP = b"\n"


def stamp() -> bytes:
    """Returns the line with which a message to another site begins."""
    token = next(filter(None, (observer.departs() for observer in OBSERVERS)), "")
    if len(token) > TOKEN_BYTES_MAX or "\n" in token:
        raise ValueError(f"a call cannot carry the token {token!r}")
    return token.encode("ascii") + NO_STAMP


def split(message: bytes | bytearray) -> tuple[str, bytes]:
    """Returns the token of a message that begins with a stamp, and the rest."""
    token, found, rest = bytes(message).partition(NO_STAMP)
    if not found or len(token) > TOKEN_BYTES_MAX or not token.isascii():
        raise ValueError("a message of another rank is damaged")
    return token.decode(), rest


def follow(token: str) -> None:
    """Waits until this site has the changes for which another site's token stands."""
    for observer in OBSERVERS if token else ():
        observer.arrives(token)


class Intake:
    """Tells the observers while the bulk data of one call arrives, so that files yield to it."""

    is_open = False

    def __enter__(self) -> Intake:
        return self

    def note(self, size_bytes: int) -> None:
        """Notes that another site has begun to send at least so much."""
        if size_bytes > URGENT_BYTES_MAX and not self.is_open:
            self.is_open = True
            for observer in OBSERVERS:
                observer.receives(+1)

    def __exit__(self, *_: object) -> None:
        for observer in OBSERVERS if self.is_open else ():
            observer.receives(-1)
