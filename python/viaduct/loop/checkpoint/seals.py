"""Keeps a rank's two seals: files in shared memory that outlive the process.

A file has a mark, the tensors, and the header. The mark is cleared first and set last, and has the
header's checksum, so a seal that a kill has torn does not count.

systemd empties a user's shared memory at the last logout. So the rank keeps both files open, and
writes a deleted one again.

A checkpoint reads a seal through a descriptor too. So a slot can leave its file to a slow
checkpoint, and go on with a new one.
"""
from __future__ import annotations

import contextlib
import ctypes
import json
import mmap
import os
import shutil
import struct
import threading
import time
import weakref
import zlib
from collections.abc import Iterable
from typing import Any, BinaryIO, NamedTuple

import torch

from ...common import room
from ...common.native.link import copy_uncached
from ...common.size_text import size_text
from ...common.tensors import devices
from ...errors import ViaductError
from ...safetensors_header import MAX_HEADER_BYTES
from ..mesh.site import Site
from ..state.frozen import Frozen
from ..state.reader import Source
from ..state.tensor_file import FORMAT, Snapshot, TensorFile, too_long
from . import gpu_copies

MAGIC = b"VDSEAL01"
MARK = struct.Struct("<8sQQI")      # magic, bytes of tensors, bytes of the header, its CRC-32
ALIGN_BYTES = 64
SPARE_BYTES = 64 << 10              # so that a list that grows does not move the file each step
WATCH_S = 0.5
REWRITE_S = 60                      # for the node's other ranks to write their deleted seals again


class SealFile(TensorFile):
    def locate(self) -> tuple[str | bytes, int, int]:
        status = os.fstat(self.fd)
        magic, data_bytes, length, crc = MARK.unpack(
            os.pread(self.fd, MARK.size, 0).ljust(MARK.size, b"\0"))
        if status.st_uid != os.geteuid():
            raise ValueError("it belongs to another user")
        if (magic != MAGIC or length > MAX_HEADER_BYTES
                or ALIGN_BYTES + data_bytes + length > self.size_bytes):
            raise ValueError("it is not whole")
        text = os.pread(self.fd, length, ALIGN_BYTES + data_bytes)
        if zlib.crc32(text) != crc:
            raise ValueError("its header has another checksum")
        return text, ALIGN_BYTES, data_bytes


class Written(NamedTuple):
    size_bytes: int
    slot_s: float       # until the slot was free, large enough and pinned


class Slot:
    """Maps the file of one seal for its writer.

    The mapping stays, because new pages cost more than the copy.
    """

    def __init__(self, path: str) -> None:
        self.path, self.readers = path, 0
        self.is_held = False        # some of the readers have the present file
        self.left: BinaryIO | None = None       # an earlier file, which only readers still need
        self._pinned: devices.Pinned | None = None
        self.memory: Any = None
        self.address = 0
        self._file: BinaryIO | None = None
        with contextlib.suppress(OSError, ViaductError):    # else reserve() makes it, or says why
            self._file = self._open(0)
        _slots.add(self)

    def _open(self, flags: int) -> BinaryIO:
        if flags & os.O_CREAT:
            os.makedirs(os.path.dirname(self.path), 0o700, exist_ok=True)
        fd = os.open(self.path, flags | os.O_RDWR | os.O_NOFOLLOW, 0o600)
        if os.fstat(fd).st_uid != os.geteuid():
            os.close(fd)
            raise ViaductError(f"{self.path} belongs to another user. Set VIADUCT_SHM_DIR "
                               "to a folder of your own.")
        return open(fd, "r+b", buffering=0)

    @property
    def is_deleted(self) -> bool:
        return self._file is not None and os.fstat(self._file.fileno()).st_nlink == 0

    def read(self) -> SealFile:
        return SealFile(self.path, self._file.fileno() if self._file else None)

    def undelete(self) -> None:
        """Brings back the slot's file if it was deleted.

        Linux cannot link a deleted file, so this copies it. Without room it stays deleted.
        """
        if self._file is None or not self.is_deleted:
            return
        old = self._file.fileno()
        try:
            new = self._open(os.O_CREAT | os.O_EXCL)
        except OSError:
            return
        try:
            if shutil.disk_usage(self.path).free < os.fstat(old).st_size:
                raise OSError("a copy would take the room that other ranks need")
            at = new.seek(MARK.size)
            while count := os.sendfile(new.fileno(), old, at, 1 << 30):
                at += count
            os.pwrite(new.fileno(), os.pread(old, MARK.size, 0), 0)
        except OSError:
            new.close()
            with contextlib.suppress(OSError):
                os.unlink(self.path)
            return
        self.close()
        self._file = new

    def leave_file(self) -> None:
        """Leaves the present file to its readers, so that the next seal gets a new one."""
        self.left, self._file, self.is_held = self._file, None, False
        self.close()
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self.path)

    def reserve(self, size_bytes: int, gpu: torch.device | None) -> None:
        """Maps room for a seal of this size, and pins it if `gpu` will copy into the slot."""
        # To pin the slot again takes far longer than a seal, so it gets more room to grow.
        self._map(size_bytes, SPARE_BYTES + (size_bytes // 256 if gpu else 0))
        if gpu and not self._pinned:
            self._pinned = devices.Pinned(gpu, self.address, len(self.memory))
            # A driver may hide the pages from a child, which would then unmap something else.
            self.memory.madvise(mmap.MADV_DOFORK)

    def _map(self, size_bytes: int, spare_bytes: int) -> None:
        # The first seals are larger: they have gradients, and all of what the ranks share.
        if self.memory is not None and 0 <= len(self.memory) - size_bytes <= (
                2 * SPARE_BYTES + size_bytes // 16):
            return
        self.close()
        size_bytes += spare_bytes
        try:
            self._file = self._open(os.O_CREAT)
            fd = self._file.fileno()
            os.ftruncate(fd, size_bytes)
            os.posix_fallocate(fd, 0, size_bytes)       # else a full disk is a SIGBUS
            self.memory = mmap.mmap(fd, size_bytes,
                                    mmap.MAP_SHARED | getattr(mmap, "MAP_POPULATE", 0))
        except OSError as why:
            raise ViaductError(f"cannot keep {size_text(size_bytes)} of state in {self.path}: "
                               f"{why.strerror}. Each rank needs two such files. Enlarge the "
                               "folder (docker: --shm-size), or set VIADUCT_SHM_DIR to one with "
                               "more room.") from None
        self.address = ctypes.addressof(ctypes.c_char.from_buffer(self.memory))

    def _place(self, tensor: torch.Tensor, offset: int) -> torch.Tensor:
        memory = (ctypes.c_char * tensor.nbytes).from_address(self.address + offset)
        return torch.frombuffer(memory, dtype=tensor.dtype).view(tensor.shape)

    def put(self, tensor: torch.Tensor, offset: int) -> None:
        if tensor.is_cpu and tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg()):
            copy_uncached(self.address + offset, tensor.data_ptr(), tensor.nbytes)
        else:
            self._place(tensor, offset).copy_(tensor)

    def put_from(self, gpu: torch.device, tensors: Iterable[tuple[torch.Tensor, int]]) -> None:
        gpu_copies.copy_out(gpu, ((self._place(tensor, at), tensor) for tensor, at in tensors),
                            bool(self._pinned and self._pinned.is_pinned))

    def close(self) -> None:
        if self._pinned:
            self._pinned.release()
        if self.memory is not None:
            self.memory.close()
        if self._file is not None:
            self._file.close()
        self.memory = self._file = self._pinned = None

    def close_in_child(self) -> None:
        self._pinned = None     # a forked process must not call the driver
        self.close()


def _close_in_child() -> None:
    """Closes all slots in a forked child.

    A loader's forked process would keep the memory of a deleted seal in use.
    """
    for slot in _slots:
        slot.close_in_child()


def _close(slots: Iterable[Slot]) -> None:
    for slot in slots:
        slot.close()


_slots: weakref.WeakSet[Slot] = weakref.WeakSet()
os.register_at_fork(after_in_child=_close_in_child)


def _watch(reference: weakref.ref[Seals]) -> None:
    """Writes deleted seals again, also during long steps and waits.

    It acts one look later, when the deletion is over.
    """
    seen = False
    while seals := reference():
        if seen:
            seals.undelete()
        seen = seals.any_deleted()
        del seals
        time.sleep(WATCH_S)


class Seals:
    """Writes and reads a rank's two seals.

    `frozen` is State.frozen. Checkpoints take from it what the seals leave out.
    """

    def __init__(self, prefix: str, site: Site, site_name: str,
                 frozen: Frozen | None = None) -> None:
        self._prefix, self._site, self._site_name = str(prefix).rstrip("-"), site, site_name
        self.frozen = frozen or Frozen()
        self._slots = [Slot(self._path(site.rank, slot)) for slot in (0, 1)]
        weakref.finalize(self, _close, self._slots).atexit = False      # unpins before the unmap
        self._free = threading.Condition()
        self._patient_until_s = 0.0
        threading.Thread(target=_watch, args=(weakref.ref(self),), name="viaduct-seals",
                         daemon=True).start()

    def any_deleted(self) -> bool:
        with self._free:
            return any(slot.is_deleted for slot in self._slots)

    def undelete(self) -> None:
        with self._free:
            for slot in self._slots:
                if slot.is_deleted:
                    slot.undelete()
                    self._patient_until_s = time.monotonic() + REWRITE_S

    def _path(self, rank: int, slot: int) -> str:
        return f"{self._prefix}-state-{rank}-{slot}"

    def _file(self, rank: int, slot: int) -> SealFile:
        with self._free:
            file = (self._slots[slot].read() if rank == self._site.rank
                    else SealFile(self._path(rank, slot)))
        if (file.site, file.rank, file.size) != (self._site_name, rank, self._site.size):
            raise ViaductError(f"{file.path} is of a site with other ranks")
        return file

    def _of_other(self, rank: int, slot: int) -> SealFile:
        self.undelete()
        until_s = self._patient_until_s
        while time.monotonic() < until_s:
            with contextlib.suppress(ViaductError):
                return self._file(rank, slot)
            time.sleep(WATCH_S)
        return self._file(rank, slot)

    def labels(self) -> list[Any]:
        found = []
        for slot in (0, 1):
            try:
                found.append(self._file(self._site.rank, slot).label)
            except ViaductError:
                found.append(None)
        return found

    def write(self, slot: int, label: object, snapshot: Snapshot | None,
              may_add_file: bool = False) -> Written:
        """Writes a snapshot into a slot, and returns when all is copied.

        may_add_file: begins a new file rather than wait for a checkpoint.
        """
        items = snapshot.items if snapshot else []
        pieces, at = [], 0
        for item in items:
            pieces.append(item.piece(at))
            at += -(-item.tensor.nbytes // ALIGN_BYTES) * ALIGN_BYTES
        text = json.dumps({"format": FORMAT, "site": self._site_name, "rank": self._site.rank,
                           "size": self._site.size, "label": label, "tensors": pieces,
                           "tree": snapshot.tree if snapshot else None},
                          separators=(",", ":"), check_circular=False).encode()
        if len(text) > MAX_HEADER_BYTES // 2:       # a checkpoint quotes it
            raise too_long(len(text))
        on_host: list[tuple[torch.Tensor, int]] = []
        on_gpus: dict[torch.device, list[tuple[torch.Tensor, int]]] = {}
        for item, piece in zip(items, pieces):
            tensor = item.tensor
            is_gpu = not tensor.is_cpu and devices.is_gpu(tensor.device)
            (on_gpus.setdefault(tensor.device, []) if is_gpu else on_host).append(
                (tensor, ALIGN_BYTES + piece.offset))
        target, size_bytes = self._slots[slot], ALIGN_BYTES + at + len(text)
        began_s = time.monotonic()
        with self._free:
            while target.is_held:
                if may_add_file and self._has_room_for_third(size_bytes):
                    target.leave_file()
                else:
                    self._free.wait()
            if target.is_deleted:
                target.close()      # which makes room for the copy of the other
            self.undelete()
            target.reserve(size_bytes, next(iter(on_gpus), None))
            slot_s = time.monotonic() - began_s
            target.memory[:MARK.size] = bytes(MARK.size)
            for gpu, tensors in on_gpus.items():
                target.put_from(gpu, tensors)
            for tensor, offset in on_host:
                target.put(tensor, offset)
            target.memory[ALIGN_BYTES + at:ALIGN_BYTES + at + len(text)] = text
            target.memory[:MARK.size] = MARK.pack(MAGIC, at, len(text), zlib.crc32(text))
        return Written(size_bytes, slot_s)

    def prepare(self, size_bytes: int) -> None:
        """Gets the pages of empty slots ahead of time, for they cost more than several seals."""
        with self._free, contextlib.suppress(ViaductError):     # write() will say why
            for slot, label in zip(self._slots, self.labels()):
                if label is None and 0 < size_bytes <= self.spare_bytes():
                    slot.reserve(size_bytes, None)

    def _has_room_for_third(self, size_bytes: int) -> bool:
        """Returns whether a third file may be added.

        There is never a fourth: a disk that is slower than checkpoint.every must hold the run back.
        """
        return not any(slot.left for slot in self._slots) and size_bytes <= self.spare_bytes()

    def spare_bytes(self) -> int:
        return room.spare_bytes(os.path.dirname(self._prefix), self._site.local_size)

    @property
    def has_readers(self) -> bool:
        return any(slot.readers for slot in self._slots)

    def is_held(self, slot: int) -> bool:
        return self._slots[slot].is_held

    def open(self, slot: int) -> Source:
        """Opens a seal together with those of the node's other ranks.

        They have their share of replicated state.
        """
        site = self._site
        files = [self._file(site.rank, slot)]
        first = site.rank - site.local_rank
        for rank in range(first, min(first + site.local_size, site.size)):
            if rank != site.rank:
                files.append(self._of_other(rank, slot))
                if files[-1].label != files[0].label:
                    raise ViaductError(f"{files[-1].path} is of another step than {files[0].path}")
        return Source(f"the seal {files[0].path}", files, site, self._site_name)

    def hold(self, slot: int) -> SealFile:
        """Returns this rank's seal, which write() then leaves alone until release()."""
        with self._free:
            file = self._file(self._site.rank, slot)
            if file.tree is None:
                raise ViaductError(f"{file.path} holds no state")
            self._slots[slot].readers += 1
            self._slots[slot].is_held = True
            return file

    def release(self, slot: int) -> None:
        target, left = self._slots[slot], None
        with self._free:
            target.readers -= 1
            if target.readers == 0:
                left, target.left, target.is_held = target.left, None, False
            self._free.notify_all()
        if left:
            with left:
                left.truncate(0)        # a loader's forked process may have it open too

    def close(self) -> None:
        """Closes both slots. The files stay."""
        with self._free:
            _close(self._slots)
