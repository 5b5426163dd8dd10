"""A site's checkpoints, made from its seals.

Each rank writes two files into a folder that only this start of the ranks uses: its state, and its
part of the model. Rank 0 waits for them. The first rank of each node then turns a share of the
model into HDF5, and hashes that and its node's files. Rank 0 publishes.
"""
from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import os
import queue
import secrets
import shutil
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import Protocol, TypedDict

import torch

from ...common.checkpoint.directory import NEW, Directory, folder_name, label_of, same
from ...common.checkpoint.labels import Label
from ...common.native import encrypted, hdf5
from ...errors import ViaductError
from ..mesh.site import Site
from ..state import joined_model
from ..state.frozen import Frozen
from ..state.reader import Source
from ..state.tensor_file import (
    DTYPES,
    MALFORMED,
    STATE,
    WEIGHTS,
    TensorFile,
    damaged,
    write_safetensors,
)
from . import transfer
from .board import FAILED, Abandoned, Board
from .frozen_copies import LeftOut
from .seals import SealFile

REMEMBERED = 16             # saves: only one of the two seals can be asked for again


def _state_file(rank: int) -> str:
    return f"state-{rank:05}.safetensors"


def _rank_of(state_file: str) -> int:
    return int(state_file.partition(".")[0].split("-")[1])


def _check_finite(seal: SealFile) -> None:
    """Checks the trained parameters that this rank writes."""
    trained = {f"parameters/{name}": name
               for name, (_, _, is_trained, *_) in seal.tree["parameters"].items() if is_trained}
    for piece in seal.pieces:
        dtype = DTYPES[piece.dtype]
        # Most types of 8 bits have no isfinite().
        if piece.key in trained and piece.role in (STATE, WEIGHTS) and dtype.itemsize > 1:
            for data in seal.chunks(piece):
                if not torch.frombuffer(data, dtype=dtype).isfinite().all():
                    raise ViaductError(f"'{trained[piece.key]}' is NaN or infinite")


class Order(TypedDict):
    """What rank 0 asks of the nodes."""

    files: list[str]        # which stay in the checkpoint
    weights: list[str]      # which become HDF5
    meta: dict[str, object]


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
        self._directory, self._keep = Directory(Path(folder), keep), keep
        found = site.share(lambda: [secrets.token_hex(8), max(site.rank - site.local_rank, 0)])
        self._token: str = found[0][0]
        self._writer_of: list[int] = [first for _, first in found]      # by rank
        self._writers = sorted(set(self._writer_of))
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

    def scratch(self, name: str) -> Path:
        """A place for a folder that the next start of the ranks removes."""
        return self._directory.folder / f"{NEW}{self._token}-{name}"

    @contextlib.contextmanager
    def lent(self, label: Label) -> Iterator[Path]:
        """Its folder. Hard links keep the files if it is pruned meanwhile."""
        links = self.scratch(f"lent-{secrets.token_hex(4)}")
        with self._locked() as directory:
            folder = directory.find(label)
            with contextlib.suppress(OSError):
                folder = shutil.copytree(folder, links, copy_function=os.link)
        try:
            yield folder
        finally:
            shutil.rmtree(links, ignore_errors=True)

    def end_loans(self) -> None:
        """The run is over, and the process will not wait for the threads that send."""
        for links in self._directory.folder.glob(self.scratch("lent-*").name):
            shutil.rmtree(links, ignore_errors=True)

    @property
    def unfinished(self) -> transfer.Unpacker | None:
        """What a broken transfer has brought."""
        return self._unpacker

    def drop_unfinished(self) -> None:
        if self._unpacker:
            shutil.rmtree(self._unpacker.folder, ignore_errors=True)
        self._unpacker = None

    def receive(self, label: Label, offset: int, data: bytes, total: int, mark: str = "") -> bool:
        """mark: the sender's transfer.mark_of()."""
        folder = self.scratch("received")
        unpacker, self._unpacker = self._unpacker, None
        try:
            if offset == 0:
                folder_name(label)
                unpacker = transfer.Unpacker(folder, label, total, mark)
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
             summary: Mapping[str, object], periodic: bool = False,
             only_finite: bool = False, committed: bool = False) -> Future[None]:
        """Returns when large frozen parameters are taken, which the script may change next.

        periodic: the seal has just hashed them, and more checkpoints will follow.
        only_finite: the future fails if a trained weight is not finite.
        committed: a stop saves the seal of the committed step.
        """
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
                              self._site.rank, json.loads(text), summary, done,
                              has_helpers=len(self._writers) > 1, committed=committed)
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
                    self._take_frozen(attempt, seal, seals.frozen, periodic)
                except BaseException:
                    seals.release(slot)
                    raise
                self._queues[0].put(lambda: self._write(attempt, seal, seals, slot, only_finite))
        return done

    def _take_frozen(self, attempt: Attempt, seal: SealFile, frozen: Frozen,
                     periodic: bool) -> None:
        left_out = attempt.left_out = LeftOut(seal, frozen)
        if periodic:
            left_out.copy_once(self._site, attempt.folder / f"copy-{attempt.rank:05}", self._keep)
        else:
            left_out.copy_from_gpus(self._site)
        if not left_out.is_copied:
            attempt.make_folder()
            attempt.write_frozen(seal)

    def _write(self, attempt: Attempt, seal: SealFile, seals: SealSource, slot: int,
               only_finite: bool) -> None:
        with attempt.guarded():
            try:
                attempt.make_folder()
                with attempt.board.blaming():
                    attempt.write_frozen(seal)
                    if only_finite:
                        _check_finite(seal)
                    attempt.write_sealed(seal)
            finally:
                seals.release(slot)
            if self._site.rank == 0:
                self._queues[1].put(lambda: self._publish(attempt))
            elif self._site.rank in self._writers:
                # No queue: if rank 0 cannot even leave word of a failure, this waits for ever.
                threading.Thread(target=self._help, args=(attempt,), name="viaduct-checkpoints",
                                 daemon=True).start()
            else:
                attempt.done.set_result(None)

    def _help(self, attempt: Attempt) -> None:
        with attempt.guarded():
            try:
                with attempt.board.blaming():
                    self._write_model(attempt, attempt.board.collect("order", [0])[0])
            except Abandoned:       # rank 0 tells why, or has found the checkpoint published
                attempt.remove("part-*")
            attempt.done.set_result(None)

    def _write_model(self, attempt: Attempt, order: Order) -> None:
        """On the first rank of each node. Rank 0 returns when the folder has its manifest."""
        folder, board, rank, writers = attempt.folder, attempt.board, attempt.rank, self._writers
        source = Source(f"the seals of step {attempt.label['step']}",
                        [TensorFile(folder / name) for name in order["files"] + order["weights"]],
                        self._site, self._site_name)

        def write(stage: str, files: list[str], *members: hdf5.Member) -> list[hdf5.Member]:
            return joined_model.write(folder, source, files, order["meta"],
                                      hdf5.Share(stage, writers.index(rank), len(writers), members))

        with contextlib.closing(source):
            if len(writers) == 1:
                joined_model.write(folder, source, order["files"], order["meta"])
                hdf5.verify(folder)
                return
            parts = write(hdf5.PARTS, [])
        board.post(hdf5.PARTS, None)
        board.collect(hdf5.PARTS, writers)
        mine = [name for name in order["files"] if self._writer_of[_rank_of(name)] == rank]
        board.post(hdf5.FILES, parts + write(hdf5.FILES, mine))
        if rank == 0:
            rows = [row for some in board.collect(hdf5.FILES, writers) for row in some]
            board.clear()
            write(hdf5.PUBLISH, order["files"], *(hdf5.Member(*row) for row in rows))

    def _publish(self, attempt: Attempt) -> None:
        label, folder = attempt.label, attempt.folder
        with attempt.guarded():
            files = [_state_file(rank) + attempt.suffix for rank in range(self._site.size)]
            attempt.board.wait(files)
            if not self._is_published(label, or_later=attempt.committed):
                order: Order = {
                    "files": files + sorted(path.name for path in folder.glob("state-*-frozen.*")),
                    "weights": sorted(path.name for path in folder.glob("weights-*")),
                    "meta": {"pass": label.get("epoch", 0), **self._meta, "step": label["step"],
                             "generation": label["generation"],
                             "script": {"label": label, "summary": attempt.summary}}}
                if attempt.has_helpers:
                    attempt.board.post("order", order)
                with attempt.board.blaming():
                    self._write_model(attempt, order)
                for name in order["weights"]:
                    (folder / name).unlink()
                with self._locked() as directory:
                    directory.publish(folder, label)
            shutil.rmtree(folder, ignore_errors=True)
            attempt.done.set_result(None)

    def _is_published(self, label: Label, or_later: bool) -> bool:
        """By an earlier start of the ranks.

        or_later: a later seal of that step will do. Other sites and the stores may have only that.
        """
        with self._locked() as directory:
            final = directory.folder / folder_name(label)
        try:
            found = label_of(final)
            if same(found, label) or (or_later and found and found["round"] > label["round"]
                                      and found["generation"] == label["generation"]):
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
                 done: Future[None], *, has_helpers: bool, committed: bool) -> None:
        self.folder, self.rank, self.committed = folder.absolute(), rank, committed
        self.label, self.summary, self.done = label, summary, done
        self.board, self.has_helpers = Board(self.folder, rank), has_helpers
        self.left_out: LeftOut | None = None    # until it is written

    @functools.cached_property
    def suffix(self) -> str:
        return encrypted.suffix_in(self.folder)

    @contextlib.contextmanager
    def guarded(self) -> Iterator[None]:
        """An error goes to the future, and to the ranks that wait for this one."""
        try:
            yield
        except Exception as why:
            text = f"the checkpoint of step {self.label['step']} cannot be written: {why}"
            told = self._tell(why)      # before others miss the files
            self.remove("*" if self.rank == 0 else f"*-{self.rank:05}*")
            if not told:                # the disk may have been full
                self._tell(why)
            error = ViaductError(text)
            error.__cause__ = why
            self.done.set_exception(error)

    def _tell(self, why: Exception) -> bool:
        try:
            if self.rank or self.has_helpers:
                self.board.fail(why)
        except OSError:
            return False
        return True

    def remove(self, pattern: str) -> None:
        with contextlib.suppress(OSError):
            for path in self.folder.glob(pattern):
                if not path.name.startswith(FAILED):
                    path.unlink(missing_ok=True)

    def _header(self, seal: SealFile, tree: object) -> dict[str, object]:
        return {**seal.header, "label": self.label, "tree": tree}

    def make_folder(self) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)

    def write_frozen(self, seal: SealFile) -> None:
        left_out, self.left_out = self.left_out, None
        if left_out is None:
            return
        for role, file in ((WEIGHTS, "weights-{:05}-frozen"),
                           (STATE, "state-{:05}-frozen.safetensors")):
            pieces = [piece._replace(role=STATE) for piece in left_out.pieces(role)]
            if pieces:
                write_safetensors(self.folder / (file.format(self.rank) + self.suffix),
                                  self._header(seal, None), pieces, left_out.chunks)
        left_out.rest()

    def write_sealed(self, seal: SealFile) -> None:
        """The state file comes last: it tells rank 0 that this rank is done."""
        for role, name, tree in ((WEIGHTS, f"weights-{self.rank:05}", None),
                                 (STATE, _state_file(self.rank), seal.tree)):
            write_safetensors(self.folder / (name + self.suffix), self._header(seal, tree),
                              [piece for piece in seal.pieces if piece.role == role], seal.chunks)
