"""The state of a disk's keeper, which observing.py and applying.py share under its lock."""
from __future__ import annotations

from dataclasses import dataclass, field

from ..contents.supply import Supply
from ..exchange.journal import Journal
from .arrivals import Arrivals
from .mirror import Mirror
from .replica import Replica
from .roles import Roles
from .ways import Ways

SMALL_BYTES = 1 << 18       # such a file travels with its name
SMALL_FILES_BYTES, LINES_BYTES = 4 << 20, 16 << 20      # that travel in one batch


@dataclass
class Parts:
    journal: Journal
    supply: Supply
    replica: Replica
    mirror: Mirror
    roles: Roles
    arrivals: Arrivals
    ordered: list[int]      # the batches of each site that calls have asked for
    is_cached: bool         # the folder lies on a file system like NFS
    has_placeholders: bool = True
    bare_tools: int = 0     # processes that use the folder without the preloaded library
    opened: set[str] = field(default_factory=set)       # for writing, on any node of the disk
    strangers: set[str] = field(default_factory=set)    # files that are not the program's
    postponed: set[str] = field(default_factory=set)    # hard links of files in mid-write
    taken_along: set[str] = field(default_factory=set)  # old paths in a folder that has moved
    differing: set[str] = field(default_factory=set)    # they lack what another site has written
    held: set[str] = field(default_factory=set)     # open in any way, if the last look has asked
    ways: Ways = field(default_factory=Ways)
    conflicts: dict[str, str] = field(default_factory=dict)     # by path: the text of a stop

    @property
    def needs_whole_files(self) -> bool:
        return bool(self.bare_tools) or not self.has_placeholders

    def links_of_log(self, path: str) -> list[str]:
        """Returns the other names of a log's file, except those that a site has taken from it."""
        mirror, claims = self.mirror, self.replica.ledger.claims
        others = {name: mirror.get(name).entry for name in mirror.links(path) if name != path}
        return [name for name, entry in others.items()
                if self.roles.is_log(path) and entry.equals(mirror.get(path).entry)
                and any(each.inode == entry.inode for each in claims.get(name, {}).values())]
