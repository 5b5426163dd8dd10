"""A copy of the folder as an ordinary checkpoint. docs/design/one-world.md has the format."""
from __future__ import annotations

import contextlib
import ctypes
import hashlib
import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Callable, NamedTuple

from ...common.native import encrypted, hdf5
from ...errors import ViaductError
from . import disk, entries, placing
from .entries import Listing, Malformed

VERSION = 1
# `viaduct rekey` knows the secret files of a checkpoint by "state-".
INDEX, PACK, LARGE = "state-index.json", "state-pack-", "state-file-"
SMALL_BYTES, PACK_BYTES = 1 << 20, 32 << 20
EXTRA_NAME = re.compile(r"[a-z0-9-]{1,64}")
_BLOB = re.compile(PACK + "[0-9]{1,9}|" + LARGE + "[0-9a-f]{64}")


class Location(NamedTuple):
    blob: str
    offset: int
    size_bytes: int


class Index(NamedTuple):
    entries: Listing
    extras: dict[str, str]              # by name: the SHA-256
    locations: dict[str, Location]      # by SHA-256; the sites may differ in these


def needed(listing: Listing, extras: Mapping[str, str]) -> set[str]:
    return {*extras.values(), *(entry.content for entry in listing.values() if entry.has_bytes)}


def decode_index(value: object) -> Index:
    if not (isinstance(value, list) and list(map(type, value)) == [dict] * 3):
        raise Malformed("it is no index")
    index = Index(entries.decode(value[0]), value[1], {})
    for sha256, row in value[2].items():
        if not (entries.SHA256.fullmatch(sha256) and isinstance(row, list)
                and list(map(type, row)) == [str, int, int] and _BLOB.fullmatch(row[0])
                and 0 <= row[1] <= PACK_BYTES and 0 <= row[2] < 1 << 63):
            raise Malformed(f"the location of {sha256!r} is not valid")
        index.locations[sha256] = Location(*row)
    if not all(EXTRA_NAME.fullmatch(name) and isinstance(sha256, str)
               for name, sha256 in index.extras.items()):
        raise Malformed("its extra state is not valid")
    if needed(index.entries, index.extras) - index.locations.keys():
        raise Malformed("a file has no location")
    return index


def write_file(path: Path, chunks: Iterable[bytes]) -> Path:
    """With the run's key, if it has one. Returns the path with its suffix."""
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
    """Contents by their SHA-256. Reading is fastest in the order of their locations."""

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

    def read(self, sha256: str) -> Iterator[bytes]:
        blob, offset, size_bytes = self.locations[sha256]
        chunks = ([self._whole(blob)[offset:offset + size_bytes]] if blob.startswith(PACK)
                  else read_file(self._file(blob)))
        return disk.checked(chunks, sha256, ViaductError(f"{self.folder / blob} is damaged"))

    def ordered(self, wanted: Iterable[str]) -> list[str]:
        """Those that are here."""
        return sorted(self.locations.keys() & set(wanted), key=self.locations.__getitem__)


def is_copy(folder: Path | str) -> bool:
    try:
        return "folder" in hdf5.script_of(folder)
    except ViaductError:
        return False


class Copy(Blobs):
    def __init__(self, folder: Path | str) -> None:
        super().__init__(Path(folder))
        script = hdf5.script_of(folder)
        if script.get("folder") != VERSION:
            raise ViaductError(f"{folder} is no checkpoint that this version of Viaduct wrote "
                               "with `parallel: torchrun`")
        self.label: dict[str, Any] = script["label"]
        self.files = {re.sub(encrypted.TAG + "$", "", name): self.folder / name
                      for name in hdf5.files_of(folder)}
        self.entries, self.extras, self.locations = decode_index(entries.loads(self._whole(INDEX)))

    def unpack(self, into: Path, wanted: Callable[[str], bool] = lambda path: True) -> None:
        """Into a folder that has none of the wanted paths."""
        listing = {path: entry for path, entry in self.entries.items() if wanted(path)}
        with placing.Incoming(Path(into)) as incoming:
            for sha256 in self.ordered(needed(listing, {})):
                incoming.add(sha256, self.read(sha256))
            incoming.place(listing)


class Draft(Blobs):
    """A copy that is being written."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        folder.mkdir(parents=True)
        self._pack, self._packs = bytearray(), 0

    def add(self, chunks: Iterable[bytes], size_bytes: int) -> str:
        """Returns the SHA-256. size_bytes may be an estimate."""
        if size_bytes >= SMALL_BYTES:
            return self._add_large(chunks)
        data = b"".join(chunks)
        sha256 = disk.sha256_of([data])
        if sha256 not in self.locations:
            if len(self._pack) + len(data) > PACK_BYTES:
                self.flush()
            self.locations[sha256] = Location(f"{PACK}{self._packs}", len(self._pack), len(data))
            self._pack += data
        return sha256

    def _add_large(self, chunks: Iterable[bytes]) -> str:
        hasher, size_bytes = hashlib.sha256(), 0

        def counted() -> Iterator[bytes]:
            nonlocal size_bytes
            for chunk in chunks:
                hasher.update(chunk)
                size_bytes += len(chunk)
                yield chunk

        made = write_file(self.folder / "new", counted())
        blob = f"{LARGE}{hasher.hexdigest()}"
        self.files[blob] = made.replace(self.folder / (blob + made.suffix))
        self.locations[hasher.hexdigest()] = Location(blob, 0, size_bytes)
        return hasher.hexdigest()

    def reuse(self, earlier: Copy, wanted: Iterable[str]) -> None:
        """Takes what is there and undamaged; large files by hard links."""
        suffix = encrypted.suffix_in(self.folder)
        for sha256 in earlier.ordered(set(wanted) - self.locations.keys()):
            blob, _, size_bytes = location = earlier.locations[sha256]
            with contextlib.suppress(OSError, ViaductError):
                if blob.startswith(PACK):
                    self.add(earlier.read(sha256), size_bytes)
                elif earlier.files[blob].suffix == suffix:
                    if disk.sha256_of(read_file(earlier.files[blob])) == sha256:
                        placing.link_or_copy(earlier.files[blob], self.folder / (blob + suffix))
                        self.files[blob] = self.folder / (blob + suffix)
                        self.locations[sha256] = location

    def flush(self) -> None:
        """Makes all that was added readable."""
        blob = f"{PACK}{self._packs}"
        self.files[blob] = write_file(self.folder / blob, [bytes(self._pack)])
        self._pack, self._packs = bytearray(), self._packs + 1

    def seal(self, listing: Listing, extras: dict[str, str], label: Mapping[str, Any]) -> None:
        """Makes the folder a checkpoint."""
        self.flush()
        sized = {path: entry._replace(size_bytes=self.locations[entry.content].size_bytes)
                 if entry.kind == entries.LOG else entry for path, entry in listing.items()}
        index = Index({path: entry._replace(inode=0, version=0) for path, entry in sized.items()},
                      extras, {each: self.locations[each] for each in needed(listing, extras)})
        data = json.dumps(index, sort_keys=True).encode()
        decode_index(entries.loads(data))       # nothing is published that cannot be opened
        files = {self.files[location.blob].name for location in index.locations.values()}
        for unused in set(os.listdir(self.folder)) - files:
            (self.folder / unused).unlink()
        files.add(write_file(self.folder / INDEX, [data]).name)

        def zeros(_entry: int, _first: int, count: int, address: int) -> None:
            ctypes.memset(address, 0, 4 * count)

        script = {"folder": VERSION, "label": label, "summary": {"steps": label["step"]}}
        hdf5.write(self.folder, [hdf5.Entry("viaduct.folder", (1,), "fp32", True)], zeros,
                   sorted(files),
                   {"step": label["step"], "generation": label["generation"], "script": script})


def pack(root: Path, folder: Path, step: int) -> None:
    """Writes a folder that nobody changes as the last copy of a run."""
    draft, listing = Draft(folder), disk.scan(root)
    for path, entry in listing.items():
        if entry.has_bytes:
            listing[path] = entry._replace(
                content=draft.add(disk.read(root, path, entry), entry.size_bytes), step=step)
    draft.seal(listing, {}, {"generation": 1, "round": 1, "step": step, "final": True,
                             "id": entries.hash_of(listing)})
