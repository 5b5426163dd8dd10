"""Stores a copy of the folder as an ordinary checkpoint.

docs/manual/file-formats.md has the format.
"""
from __future__ import annotations

import contextlib
import ctypes
import functools
import hashlib
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Callable, NamedTuple

from ....common.native import encrypted, hdf5
from ....errors import ViaductError
from . import disk, entries, placing
from .entries import Listing, Malformed

VERSION, PLAIN_VERSION = 3, 2      # an index without parts has the earlier one
PARTS_MAX = 1 << 14
UNSURE_CHARS_MAX = 100      # of the names in a label whose files may not fit its save
# `viaduct rekey` knows the secret files of a checkpoint by "state-".
INDEX, PACK, LARGE = "state-index.json", "state-pack-", "state-file-"
SMALL_BYTES, PACK_BYTES = 1 << 20, 32 << 20
EXTRA_NAME = re.compile(r"[a-z0-9-]{1,64}")
RECORD = "record-"      # and a rank: the extra that describes its models
_BLOB = re.compile(PACK + "[0-9a-f]{1,16}|" + LARGE + "[0-9a-f]{64}")


class Piece(NamedTuple):
    """Names one piece of a content.

    A large content has several, so that several cores can hash it.
    """

    sha256: str
    size_bytes: int


def digest_of(hashes: Sequence[str]) -> str:
    """Names a content by the hashes of its pieces."""
    if len(hashes) == 1:
        return hashes[0]
    # Another function, so that no file can have the name of a list.
    return hashlib.sha3_256("".join(hashes).encode()).hexdigest()


class Location(NamedTuple):
    blob: str
    offset: int
    size_bytes: int


class Index(NamedTuple):
    entries: Listing
    extras: dict[str, str]              # by name: the digest
    locations: dict[str, Location]      # by a piece's SHA-256; the sites may differ in these
    pieces: dict[str, list[str]]        # by digest, for the contents that have several
    parts: Sequence[str] = ()           # pieces with further indexes; a path's last entry counts


def needed(listing: Listing, extras: Mapping[str, str]) -> set[str]:
    return {*extras.values(), *(entry.content for entry in listing.values() if entry.has_bytes)}


def decode_index(value: object) -> Index:
    if not (isinstance(value, list) and list(map(type, value)) in (
            [dict] * 3, [dict] * 4, [dict] * 4 + [list])):
        raise Malformed("it is no index")
    index = Index(entries.decode(value[0]), value[1], {}, value[3] if value[3:] else {},
                  value[4] if value[4:] else ())
    for sha256, row in value[2].items():
        if not (entries.SHA256.fullmatch(sha256) and isinstance(row, list)
                and list(map(type, row)) == [str, int, int] and _BLOB.fullmatch(row[0])
                and 0 <= row[1] <= PACK_BYTES and 0 <= row[2] < 1 << 63):
            raise Malformed(f"the location of {sha256!r} is not valid")
        index.locations[sha256] = Location(*row)
    if not all(EXTRA_NAME.fullmatch(name) and isinstance(sha256, str)
               for name, sha256 in index.extras.items()):
        raise Malformed("its extra state is not valid")
    for digest, hashes in index.pieces.items():
        if not (isinstance(hashes, list) and all(
                isinstance(each, str) and each in index.locations for each in hashes)
                and digest == digest_of(hashes)):
            raise Malformed(f"the pieces of {digest!r} are not valid")
    if needed(index.entries, index.extras) - index.locations.keys() - index.pieces.keys():
        raise Malformed("a file has no location")
    if len(index.parts) > PARTS_MAX or not all(
            isinstance(each, str) and each in index.locations for each in index.parts):
        raise Malformed("its parts are not valid")
    return index


def encode_index(index: Index) -> bytes:
    data = json.dumps(index if index.parts else index[:-1], sort_keys=True).encode()
    decode_index(entries.loads(data))       # nothing is published that cannot be opened
    return data


def write_file(path: Path, chunks: Iterable[bytes]) -> Path:
    """Writes a file, encrypted with the run's key if it has one.

    Returns the path with its suffix.
    """
    suffix, once = encrypted.suffix_in(path.parent), [chunks]

    def source() -> Iterable[bytes]:
        if not once:
            raise InterruptedError(f"a signal has ended the encryption of {path}")
        return map(bytes, once.pop())

    path = path.with_name(path.name + suffix)
    with open(path, "wb") as out:
        if suffix:
            encrypted.write(out, path, source)
        else:
            out.writelines(chunks)
    return path


def read_file(path: Path) -> Iterator[bytes]:
    if path.suffix != encrypted.SUFFIX:
        with open(path, "rb") as file:
            yield from iter(lambda: file.read(disk.CHUNK_BYTES), b"")
        return
    with contextlib.closing(encrypted.Reader(path)) as reader:
        for offset in range(0, reader.size_bytes, disk.CHUNK_BYTES):
            chunk = bytearray(min(disk.CHUNK_BYTES, reader.size_bytes - offset))
            reader.read_into(chunk, offset)
            yield bytes(chunk)


class Blobs:
    """Reads pieces by their SHA-256, fastest in the order of their locations."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.locations: dict[str, Location] = {}
        self.files: dict[str, Path] = {}
        self._cached = "", b""

    def _file(self, blob: str) -> Path:
        if blob not in self.files:
            raise Malformed(f"{self.folder} has no {blob}")
        return self.files[blob]

    def _whole(self, blob: str) -> bytes:
        if self._cached[0] != blob:
            if self._file(blob).stat().st_size > entries.JSON_BYTES_MAX:
                raise Malformed(f"{self._file(blob)} is too large")
            self._cached = blob, b"".join(read_file(self._file(blob)))
        return self._cached[1]

    def read_piece(self, sha256: str) -> Iterable[bytes]:
        blob, offset, size_bytes = self.locations[sha256]
        if not blob.startswith(PACK):
            return read_file(self._file(blob))
        if self._file(blob).suffix == encrypted.SUFFIX:
            return [self._whole(blob)[offset:offset + size_bytes]]
        with open(self._file(blob), "rb", buffering=0) as file:
            file.seek(offset)
            return [file.read(min(size_bytes, PACK_BYTES))]


class Copy(Blobs):
    def __init__(self, folder: Path | str, known: Mapping[str, Index] | None = None) -> None:
        """Opens a copy. known: the parts of its index, if the caller has just written them."""
        super().__init__(Path(folder))
        script = hdf5.script_of(folder)
        if script.get("folder") not in (1, PLAIN_VERSION, VERSION):
            raise ViaductError(f"{folder} is no checkpoint that this version of Viaduct wrote "
                               "with `parallel: torchrun`")
        self.label: dict[str, Any] = script["label"]
        self.files = {re.sub(encrypted.TAG + "$", "", name): self.folder / name
                      for name in hdf5.files_of(folder)}
        own = decode_index(entries.loads(self._whole(INDEX)))
        self.extras, self.recent = own.extras, own.entries      # those that lie in no part
        self._indexes = [own]
        count = len(own.entries)
        for sha256 in own.parts:
            self._indexes.insert(-1, part := known[sha256] if known else self._part(sha256, own))
            entries.check_count((count := count + len(part.entries)) // 2)  # folders come again
        # The maker of a copy needs only the new files.
        self._pieces: dict[str, list[str]] = {}
        self._unmerged = self._indexes[:-1] if known else []
        for index in self._indexes[len(self._unmerged):]:
            self.locations.update(index.locations)
            self._pieces.update(index.pieces)
        if own.parts and not known:
            entries.check_folders(self.entries)

    @functools.cached_property
    def entries(self) -> Listing:
        return {path: entry for index in self._indexes for path, entry in index.entries.items()}

    def _part(self, sha256: str, own: Index) -> Index:
        data = self._whole(blob := own.locations[sha256].blob)
        if disk.sha256_of([data]) != sha256:
            raise ViaductError(f"{self._file(blob)} is damaged")
        return decode_index(entries.loads(data))

    def pieces(self, digest: str) -> list[Piece]:
        while self._unmerged and digest not in self._pieces and digest not in self.locations:
            index = self._unmerged.pop()
            self.locations = index.locations | self.locations
            self._pieces.update(index.pieces)
        return [Piece(each, self.locations[each].size_bytes)
                for each in self._pieces.get(digest, [digest])]

    def read(self, digest: str) -> Iterator[bytes]:
        for sha256, _ in self.pieces(digest):
            yield from disk.checked(self.read_piece(sha256), sha256, ViaductError(
                f"{self.folder / self.locations[sha256].blob} is damaged"))

    def unpack(self, into: Path, wanted: Callable[[str], bool] = lambda path: True) -> None:
        """Writes files into a folder that has none of the wanted paths."""
        listing = {path: entry for path, entry in self.entries.items() if wanted(path)}
        with placing.Incoming(Path(into)) as incoming:
            for digest in sorted(needed(listing, {}),
                                 key=lambda each: self.locations.get(each, Location("", 0, 0))):
                incoming.add(digest, self.read(digest))
            incoming.place(listing)


def seal(folder: Path, index: Index, blobs: Sequence[hdf5.Member],
         label: Mapping[str, Any]) -> None:
    """Makes a checkpoint of a folder that holds these blobs, without reading them again."""
    data = encode_index(index)
    script = {"folder": VERSION if index.parts else PLAIN_VERSION, "label": label,
              "summary": {"steps": label["step"]}}
    meta = {"step": label["step"], "generation": label["generation"], "script": script}

    def zeros(_entry: int, _first: int, count: int, address: int) -> None:
        ctypes.memset(address, 0, 4 * count)

    def write(stage: str, files: Sequence[str],
              members: Sequence[hdf5.Member] = ()) -> list[hdf5.Member]:
        return hdf5.write(folder, [hdf5.Entry("viaduct.folder", (1,), "fp32", True)], zeros, files,
                          meta, hdf5.Share(stage, 0, 1, members))

    files = [*blobs, *write(hdf5.FILES, [write_file(folder / INDEX, [data]).name])]
    write(hdf5.PUBLISH, [str(each.name) for each in files], [*write(hdf5.PARTS, []), *files])
