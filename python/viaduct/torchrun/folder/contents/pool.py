"""Stores the pieces that a site holds. A copy is a set of hard links into this pool.

A new copy checks only the size and time of old pieces. To read them again would make each save
slower than the last. A restart verifies all hashes.
"""
from __future__ import annotations

import collections
import contextlib
import hashlib
import json
import secrets
import threading
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from ....common.checkpoint.directory import sync
from ....common.native import encrypted, hdf5
from ....errors import ViaductError
from ..files import disk, names, placing, stored
from ..files.stored import LARGE, PACK, PACK_BYTES, SMALL_BYTES, Location

TINY_PACK_BYTES = 1 << 14   # such packs are merged, so that their number does not grow


class Pool(stored.Blobs):
    """Keeps each piece while somebody holds it. Any thread may call it."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._lock = threading.RLock()
        self._holds: collections.Counter[str] = collections.Counter()
        self._loose: dict[str, bytes] = {}      # small pieces that are in no pack yet
        self._loose_bytes = 0
        self._stem = f"new-{secrets.token_hex(4)}-"     # of the files that are being written
        self._members: dict[str, hdf5.Member] = {}      # by blob, as are the next two
        self._stamps: dict[str, tuple[object, ...]] = {}
        self._inside: dict[str, set[str]] = {}
        self.pinned: set[str] = set()       # blobs that an index names, so no piece may leave them

    def has(self, sha256: str) -> bool:
        return sha256 in self._loose or sha256 in self.locations

    def read_piece(self, sha256: str) -> Iterable[bytes]:
        with self._lock:
            return [self._loose[sha256]] if sha256 in self._loose else super().read_piece(sha256)

    def hold(self, hashes: Iterable[str]) -> None:
        with self._lock:
            self._holds.update(hashes)

    def hold_count(self, sha256: str) -> int:
        return self._holds[sha256]

    def release(self, hashes: Iterable[str]) -> None:
        for sha256 in hashes:
            with self._lock:
                self._holds[sha256] -= 1
                if self._holds[sha256] <= 0:
                    del self._holds[sha256]
                    self._drop(sha256)

    def _drop(self, sha256: str) -> None:
        self._loose_bytes -= len(self._loose.pop(sha256, b""))
        if location := self.locations.pop(sha256, None):
            self._leave(location.blob, sha256)

    def _leave(self, blob: str, sha256: str) -> None:
        self._inside[blob].remove(sha256)
        if not self._inside[blob]:
            self.files.pop(blob).unlink(missing_ok=True)
            (self.folder / f"rows-{blob}").unlink(missing_ok=True)
            del self._inside[blob], self._members[blob], self._stamps[blob]

    def add(self, chunks: Iterable[bytes], size_bytes: int) -> stored.Piece:
        """Stores a piece, which the caller then holds. size_bytes may be an estimate."""
        if size_bytes >= SMALL_BYTES:
            with self._written(chunks) as (piece, made, ending), self._lock:
                self.hold([piece.sha256])
                if not self.has(piece.sha256):
                    blob = LARGE + piece.sha256
                    self._enter(made.replace(self.folder / (blob + ending)), piece,
                                {piece.sha256: Location(blob, 0, piece.size_bytes)})
            return piece
        data = b"".join(chunks)
        piece = stored.Piece(disk.sha256_of([data]), len(data))
        with self._lock:
            self.hold([piece.sha256])
            if not self.has(piece.sha256):
                if self._loose_bytes + len(data) > PACK_BYTES:
                    self._write_pack(dict(self._loose))
                self._loose[piece.sha256] = data
                self._loose_bytes += len(data)
        return piece

    @contextlib.contextmanager
    def _written(self, chunks: Iterable[bytes]) -> Iterator[tuple[stored.Piece, Path, str]]:
        """Writes and syncs a file. Gives its hash, its path, and how its name must end."""
        hasher, size_bytes = hashlib.sha256(), 0

        def counted() -> Iterator[bytes]:
            nonlocal size_bytes
            for chunk in chunks:
                hasher.update(chunk)
                size_bytes += len(chunk)
                yield chunk

        self.folder.mkdir(0o700, parents=True, exist_ok=True)
        stem, ending = self.folder / (self._stem + secrets.token_hex(8)), ""
        try:
            with disk.naming(self.folder):
                made = stored.write_file(stem, counted())
                sync(made)
            if made.suffix:
                cipher = disk.sha256_of(disk.read(made, disk.look(self.folder, made.name)))
                ending = encrypted.tag(hasher.hexdigest(), cipher)
            yield stored.Piece(hasher.hexdigest(), size_bytes), made, ending
        finally:
            for left in stem, stem.with_suffix(encrypted.SUFFIX):
                left.unlink(missing_ok=True)

    def _enter(self, path: Path, whole: stored.Piece, rows: dict[str, Location]) -> None:
        blob = path.name.partition(".")[0]
        self.files[blob], self._stamps[blob] = path, disk.look(self.folder, path.name).stamp
        self._members[blob] = hdf5.Member(blob, whole.size_bytes, whole.sha256)
        self._inside.setdefault(blob, set()).update(rows)
        for sha256, location in rows.items():
            before, self.locations[sha256] = self.locations.get(sha256), location
            self._loose_bytes -= len(self._loose.pop(sha256, b""))
            if before and before.blob != blob:
                self._leave(before.blob, sha256)

    def _write_pack(self, pieces: dict[str, bytes]) -> None:
        with self._written([b"".join(pieces.values())]) as (whole, made, ending):
            blob, rows, offset = PACK + whole.sha256[:16], {}, 0
            for sha256, data in pieces.items():
                rows[sha256] = Location(blob, offset, len(data))
                offset += len(data)
            with disk.naming(self.folder):
                (self.folder / f"rows-{blob}").write_text(json.dumps(rows))
            self._enter(self.files.get(blob) or made.replace(self.folder / (blob + ending)),
                        whole, rows)

    def pack(self, hashes: Collection[str], is_all: bool = True) -> None:
        """Puts these pieces on the disk. is_all: of a copy, so each pack must be half used."""
        with self._lock:
            used: collections.Counter[str] = collections.Counter()
            for location in filter(None, map(self.locations.get, hashes)):
                used[location.blob] += location.size_bytes
            sparse = {blob for blob, used_bytes in used.items() if is_all and blob.startswith(PACK)
                      and blob not in self.pinned
                      and used_bytes < max(self._members[blob].size_bytes / 2, TINY_PACK_BYTES)}
            moved = [each for each in sorted(hashes) if each in self._loose]
            moved += [each for blob in sorted(sparse) for each in sorted(self._inside[blob])
                      if each in hashes]
            pieces: dict[str, bytes] = {}
            size_bytes = 0
            for sha256 in moved:
                pieces[sha256] = b"".join(self.read_piece(sha256))
                size_bytes += len(pieces[sha256])
                if size_bytes > PACK_BYTES - SMALL_BYTES or sha256 == moved[-1]:
                    self._write_pack(dict(sorted(pieces.items())))
                    pieces, size_bytes = {}, 0

    def locate(self, hashes: Collection[str]) -> dict[str, Location]:
        """Packs these pieces for a copy. The caller holds them."""
        with self._lock:
            self.pack(hashes)
            return {each: self.locations[each] for each in hashes}

    def link_into(self, folder: Path, blobs: Collection[str]) -> list[hdf5.Member]:
        for blob in blobs:
            placing.link_or_copy(self.files[blob], made := folder / self.files[blob].name)
            if made.stat().st_nlink == 1:
                sync(made)
        return [self._members[blob] for blob in sorted(blobs)]

    def drop_damaged(self) -> None:
        """Forgets the blobs that somebody has changed or deleted, so that no new copy has them."""
        for blob in list(self.files):
            with self._lock:
                if blob in self.files and self._stamps[blob] != disk.look(
                        self.folder, self.files[blob].name).stamp:
                    for sha256 in list(self._inside[blob]):
                        self._drop(sha256)

    # ---- at a start ----
    def adopt(self, copy: stored.Copy) -> None:
        """Takes the pieces of a copy that was verified. They stay until sweep()."""
        self.folder.mkdir(0o700, parents=True, exist_ok=True)
        blobs: dict[str, dict[str, Location]] = collections.defaultdict(dict)
        for sha256, location in copy.locations.items():
            if not self.has(sha256):
                blobs[location.blob][sha256] = location
        members = {each.name: each for each in hdf5.members_of(copy.folder)}
        suffix = encrypted.suffix_in(self.folder)
        is_of_run = copy.folder.parent == self.folder.parent    # another run has another key
        for blob, rows in blobs.items():
            source, (_, size_bytes, sha256) = copy.files[blob], members[blob]
            if blob in _names(sha256) and source.suffix == suffix and (is_of_run or not suffix):
                (self.folder / source.name).unlink(missing_ok=True)
                placing.link_or_copy(source, self.folder / source.name)
                self._enter(self.folder / source.name, stored.Piece(sha256, size_bytes), rows)
            else:
                for each, location in rows.items():
                    self._holds[self.add(copy.read(each), location.size_bytes).sha256] -= 1

    def recover(self) -> None:
        """Takes the undamaged pieces that an earlier start has left, so a transfer continues."""
        for path in sorted(self.folder.glob("state-*")):
            blob = path.name.partition(".")[0]
            if blob in self.files or path.suffix != encrypted.suffix_in(self.folder):
                continue
            with contextlib.suppress(OSError, ValueError, ViaductError):
                hasher, size_bytes = hashlib.sha256(), 0
                for chunk in stored.read_file(path):
                    hasher.update(chunk)
                    size_bytes += len(chunk)
                whole = stored.Piece(hasher.hexdigest(), size_bytes)
                rows = ({whole.sha256: [blob, 0, size_bytes]} if blob.startswith(LARGE) else
                        json.loads((self.folder / f"rows-{blob}").read_text()))
                if blob in _names(whole.sha256):
                    self._enter(path, whole, stored.decode_index([{}, {}, rows]).locations)

    def sweep(self) -> None:
        """Deletes all that nobody holds."""
        with self._lock:
            for sha256 in [*self._loose, *self.locations]:
                if not self._holds[sha256]:
                    self._drop(sha256)
            kept = {name for blob, path in self.files.items()
                    for name in (path.name, f"rows-{blob}")}
            for path in self.folder.glob("*"):
                if not (path.name in kept or path.name.startswith(self._stem)
                        or names.is_ignored(path.name)):
                    path.unlink(missing_ok=True)


def _names(sha256: str) -> tuple[str, str]:
    return LARGE + sha256, PACK + sha256[:16]
