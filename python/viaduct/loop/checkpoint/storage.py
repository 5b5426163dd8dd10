"""A site's checkpoints, made from its seals.

Each rank writes two files into a folder that only this start of the ranks uses: its state, and its
part of the model. Rank 0 waits for them, turns the model's parts into HDF5, and publishes.
"""
from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import queue
import secrets
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import Protocol

from ...errors import ViaductError
from ..mesh.site import Site
from ..native import encrypted, hdf5
from ..state import joined_model
from ..state.frozen import Frozen
from ..state.reader import Source
from ..state.tensor_file import (
    MALFORMED,
    STATE,
    WEIGHTS,
    Item,
    Piece,
    TensorFile,
    damaged,
    memory_of,
    row_major,
    write_safetensors,
)
from ..tensors import hashes
from ..tensors.local_shards import box_of, local
from . import transfer
from .directory import NEW, Directory, folder_name, label_of, same
from .records import Label
from .seals import SealFile

POLL_S = 0.005, 0.25        # at first, and at most
REMEMBERED = 16             # saves: only one of the two seals can be asked for again


def _state_file(rank: int) -> str:
    return f"state-{rank:05}.safetensors"


class SealSource(Protocol):
    """What a checkpoint is made from. A slot stays unchanged from hold() to release()."""

    @property
    def frozen(self) -> Frozen: ...

    def hold(self, slot: int) -> SealFile: ...

    def release(self, slot: int) -> None: ...


class Checkpoints:
    def __init__(self, folder: Path, site: Site, site_name: str, keep: int,
                 meta: Mapping[str, object]) -> None:
        """Collective; nothing else is."""
        self._site, self._site_name, self._meta = site, site_name, meta
        self._directory = Directory(Path(folder), keep)
        self._token = site.broadcast(secrets.token_hex(8).encode()).decode()
        self._saves: dict[str, tuple[str, Future[None]]] = {}       # by folder name
        self._attempts: dict[str, int] = {}
        self._lock, self._directory_lock = threading.Lock(), threading.Lock()
        self._tidy = site.rank != 0
        self._queues: list[queue.SimpleQueue[Callable[[], None]]] = []
        self._unpacker: transfer.Unpacker | None = None

    @contextlib.contextmanager
    def _locked(self) -> Iterator[Directory]:
        with self._directory_lock:
            if not self._tidy:
                self._directory.tidy(self._token)
                self._tidy = True
            yield self._directory

    def labels(self, only_own: bool = False) -> list[Label]:
        with self._locked() as directory:
            return [label for label in directory.labels()
                    if not only_own or directory.is_own(label)]

    def verify(self, label: Label) -> None:
        hdf5.verify(self._directory.find(label))

    def open(self, label: Label) -> Source:
        folder = self._directory.find(label)
        files = [TensorFile(folder / name) for name in hdf5.files_of(folder)]
        try:
            source = Source(f"the checkpoint {folder}", files, self._site, self._site_name)
            source.is_checkpoint = True
            joined_model.attach(folder, source)
        except MALFORMED as why:
            raise damaged(folder, repr(why)) from why
        return source

    def packed(self, label: Label, offset: int, size: int) -> tuple[bytes, int]:
        return transfer.pack(self._directory.find(label), offset, size)

    def receive(self, label: Label, offset: int, data: bytes, total: int) -> bool:
        folder = self._directory.folder / f"{NEW}{self._token}-received"
        unpacker, self._unpacker = self._unpacker, None
        try:
            if offset == 0:
                folder_name(label)
                unpacker = transfer.Unpacker(folder, label, total)
            if not unpacker or not same([unpacker.label, unpacker.offset, unpacker.total],
                                        [label, offset, total]):
                raise ViaductError("a piece of another site's checkpoint came out of order")
            if not unpacker.take(data):
                self._unpacker = unpacker
                return False
            with self._locked() as directory:
                directory.publish(folder, label)
            return True
        finally:
            if self._unpacker is None:
                shutil.rmtree(folder, ignore_errors=True)

    def save(self, seals: SealSource, slot: int, label: Label,
             summary: Mapping[str, object]) -> Future[None]:
        """Returns when large frozen parameters are written, which the script may change next."""
        text = json.dumps(label, sort_keys=True)
        with self._lock:
            last = self._saves.get(folder_name(label))
            if last and last[0] == text:
                return last[1]
            done: Future[None] = Future()
            done.set_running_or_notify_cancel()
            self._saves[folder_name(label)] = text, done
            self._attempts[text] = self._attempts.get(text, 0) + 1
            for kept in (self._saves, self._attempts):
                if len(kept) > REMEMBERED:
                    del kept[next(iter(kept))]
            mark = hashlib.sha256(f"{self._attempts[text]}{text}".encode()).hexdigest()[:16]
            attempt = Attempt(self._directory.folder / f"{NEW}{self._token}-{mark}",
                              self._site.rank, json.loads(text), summary, done)
            if not self._queues:
                # Two, so that a seal is released while rank 0 still publishes the one before.
                # Daemons, so that one that waits for a dead rank lets the process end.
                self._queues = [queue.SimpleQueue(), queue.SimpleQueue()]
                for jobs in self._queues:
                    threading.Thread(target=_work, args=(jobs,), name="viaduct-checkpoints",
                                     daemon=True).start()
            with attempt.guarded():
                seal = seals.hold(slot)
                try:
                    attempt.write_frozen(seal, seals.frozen)
                except BaseException:
                    seals.release(slot)
                    raise
                self._queues[0].put(lambda: self._write(attempt, seal, seals, slot))
        return done

    def _write(self, attempt: Attempt, seal: SealFile, seals: SealSource, slot: int) -> None:
        with attempt.guarded():
            try:
                attempt.write_sealed(seal)
            finally:
                seals.release(slot)
            if self._site.rank:
                attempt.done.set_result(None)
            else:
                self._queues[1].put(lambda: self._publish(attempt))

    def _publish(self, attempt: Attempt) -> None:
        label, folder, ranks = attempt.label, attempt.folder, range(self._site.size)
        with attempt.guarded():
            attempt.wait(ranks)
            if not self._is_published(label):
                files = [_state_file(rank) + attempt.suffix for rank in ranks]
                parts = sorted(folder.glob("weights-*"))
                files += [path.name for path in sorted(folder.glob("state-*-frozen.*"))]
                source = Source(f"the seals of step {label['step']}",
                                [*(TensorFile(folder / name) for name in files),
                                 *map(TensorFile, parts)],
                                self._site, self._site_name)
                joined_model.write(folder, source, files, {
                    "pass": label.get("epoch", 0), **self._meta, "step": label["step"],
                    "generation": label["generation"],
                    "script": {"label": label, "summary": attempt.summary}})
                source.close()
                for part in parts:
                    part.unlink()
                hdf5.verify(folder)
                with self._locked() as directory:
                    directory.publish(folder, label)
            shutil.rmtree(folder, ignore_errors=True)
            attempt.done.set_result(None)

    def _is_published(self, label: Label) -> bool:
        """By an earlier start of the ranks."""
        with self._locked() as directory:
            final = directory.folder / folder_name(label)
        try:
            if same(label_of(final), label):
                hdf5.verify(final)
                return True
        except ViaductError:
            pass
        return False


def _work(jobs: queue.SimpleQueue[Callable[[], None]]) -> None:
    while True:
        jobs.get()()


class Attempt:
    """One rank's files of one checkpoint."""

    def __init__(self, folder: Path, rank: int, label: Label, summary: Mapping[str, object],
                 done: Future[None]) -> None:
        self.folder, self.rank = folder.absolute(), rank
        self.label, self.summary, self.done = label, summary, done

    @functools.cached_property
    def suffix(self) -> str:
        return encrypted.suffix_in(self.folder)

    @contextlib.contextmanager
    def guarded(self) -> Iterator[None]:
        """An error goes to the future, and from another rank to rank 0."""
        try:
            yield
        except Exception as why:
            text = f"the checkpoint of step {self.label['step']} cannot be written: {why}"
            with contextlib.suppress(OSError):
                for path in self.folder.glob("*" if self.rank == 0 else f"*-{self.rank:05}*"):
                    path.unlink(missing_ok=True)        # the disk may be full
                if self.rank:
                    self.folder.mkdir(parents=True, exist_ok=True)
                    (self.folder / f"failed-{self.rank}").write_text(f"{why}\n")
            error = ViaductError(text)
            error.__cause__ = why
            self.done.set_exception(error)

    def _header(self, seal: SealFile, tree: object) -> dict[str, object]:
        return {**seal.header, "label": self.label, "tree": tree}

    def write_frozen(self, seal: SealFile, frozen: Frozen) -> None:
        """What the seal left out, from the live model, if that still has the seal's hashes."""
        self.folder.mkdir(parents=True, exist_ok=True)
        left_out = {name: row[4] for name, row in seal.tree["parameters"].items() if row[4]}
        live = {name: frozen.live.get(name) for name in left_out}

        def chunks(piece: Piece) -> Iterator[memoryview]:
            name = piece.key.partition("/")[2]
            value, first = 0, list(piece.first)
            for part in row_major(items[piece.key].tensor):
                value += hashes.box_hash(part, tuple(first))
                first[0] += len(part)
                yield memory_of(part)
            if value & hashes.MASK != left_out[name][0]:
                frozen.changed(name)
                raise _changed(name)

        for role, file in ((WEIGHTS, "weights-{:05}-frozen"),
                           (STATE, "state-{:05}-frozen.safetensors")):
            items = {}
            for name in (name for name, (_, kept_in) in left_out.items() if kept_in == role):
                p = live[name]
                if p is None:
                    raise _changed(name)
                items[f"parameters/{name}"] = Item(f"parameters/{name}", local(p), tuple(p.shape),
                                                   box_of(p).first)
            if items:
                write_safetensors(self.folder / (file.format(self.rank) + self.suffix),
                                  self._header(seal, None),
                                  [item.piece(0) for item in items.values()], chunks)

    def write_sealed(self, seal: SealFile) -> None:
        """The state file comes last: it tells rank 0 that this rank is done."""
        for role, name, tree in ((WEIGHTS, f"weights-{self.rank:05}", None),
                                 (STATE, _state_file(self.rank), seal.tree)):
            write_safetensors(self.folder / (name + self.suffix), self._header(seal, tree),
                              [piece for piece in seal.pieces if piece.role == role], seal.chunks)

    def wait(self, ranks: range) -> None:
        pause_s = POLL_S[0]
        while True:
            names = {path.name for path in self.folder.iterdir()}
            for rank in ranks:
                if f"failed-{rank}" in names:
                    text = (self.folder / f"failed-{rank}").read_text().strip()
                    raise ViaductError(f"rank {rank}: {text or 'its files cannot be written'}")
            if all(_state_file(rank) + self.suffix in names for rank in ranks):
                return
            time.sleep(pause_s)
            pause_s = min(1.5 * pause_s, POLL_S[1])


def _changed(name: str) -> ViaductError:
    return ViaductError(f"the frozen parameter '{name}' has changed since that step. It is sealed "
                        "from now on, so the next checkpoint will have it.")
