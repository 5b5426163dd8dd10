"""Which entries of its state a resumed script has added, replaced or dropped. Pure."""
from __future__ import annotations

from dataclasses import dataclass, field

from ...errors import ViaductError


class OtherScriptError(ViaductError):
    """The saved state does not fit the script."""


@dataclass
class Edits:
    """By the paths of tree.py. After a restart, none are allowed."""

    allowed: bool = False
    fresh: set[str] = field(default_factory=set)    # stay as the script made them
    added: set[str] = field(default_factory=set)    # so do these, unless the loop had added them
    gone: set[str] = field(default_factory=set)
    fresh_objects: set[int] = field(default_factory=set)        # by id
    # Parameters that an optimizer had from the start. If it lacks one now, the script means that.
    members: dict[str, set[str]] = field(default_factory=dict)

    def is_fresh(self, path: str) -> bool:
        return is_below(path, self.fresh)

    def is_gone(self, path: str) -> bool:
        return is_below(path, self.gone)


def is_below(path: str, roots: set[str]) -> bool:
    return any(path == root or path.startswith(root + "/") for root in roots)
