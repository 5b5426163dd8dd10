"""A copy that another site has published, and of which this site still lacks contents.

A new copy does not wait for a returning site's older files. The other sites would otherwise make no
copy for hours, and a stop would exceed its grace. A site prunes only after it has published, so it
never loses its last whole copy.

If no site holds a copy, but one has owed a save, the start fails. The program would otherwise train
from the beginning. A copy without the older saves would be worse: a Trainer that misses its best
model only warns.
"""
from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ..contents.catalog import Catalog
from ..files import stored
from ..files.entries import Listing
from ..files.stored import Piece


class Owed(stored.Copy):
    """A copy that lives only in memory, so no start, store or export takes it for a checkpoint."""

    def __init__(self, catalog: Catalog, listing: Listing, extras: dict[str, str],
                 label: dict[str, Any]) -> None:
        """Lists the copy's files. The catalog must know the pieces of all contents."""
        stored.Blobs.__init__(self, Path())
        self._catalog, self.label, self.extras = catalog, label, extras
        self.entries = {path: catalog.hashed(entry)._replace(version=0)
                        for path, entry in listing.items()}
        self.recent = self.entries
        self._known = {digest: catalog.pieces(digest) for digest in extras.values()}
        self._known.update({self.entries[path].content: catalog.pieces(entry.key)
                            for path, entry in listing.items() if entry.has_bytes})

    def pieces(self, digest: str) -> list[Piece]:
        return self._known[digest]

    def read(self, digest: str) -> Iterator[bytes]:
        return self._catalog.read(digest)

    def lacking(self) -> list[str]:
        return [digest for digest in self._known if not self._catalog.has(digest)]
