"""Keeps a site's states: which slot takes the next seal, and which seal becomes a checkpoint.

On a slow disk, a rank waits rather than skip a checkpoint by steps. A failure would otherwise cost
more steps than `checkpoint.every` allows.

With local steps, the seal of a stop lies before a merge, and a periodic checkpoint of that step
lies after it. The later one stays, because other sites and the stores may have only that one.
"""
from __future__ import annotations

import contextlib
import json
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from pathlib import Path
from typing import Protocol

from ...common import fresh
from ...common.checkpoint.directory import folder_name, label_of
from ...common.checkpoint.labels import Key, Label
from ...common.settings import Settings
from ..mesh.site import Site
from ..state.frozen import Frozen
from ..state.reader import Source
from ..state.tensor_file import Snapshot
from . import restart_policy
from .records import SealHeader
from .restart_policy import key_of
from .seals import Seals, Written
from .storage import Checkpoints
from .timer import Timer

PROGRESS_S, PROGRESS_BYTES = 10, 1 << 20


class Coordinator(Protocol):
    """The part of native.link.Link that is about checkpoints."""

    job: str
    generation: int

    def order(self) -> tuple[int, int] | None: ...

    def saved(self, step: int, final: bool, error: str = "", summary: str = "") -> None: ...

    def progress(self) -> None: ...


def _read_bytes() -> int:
    """By this process so far."""
    try:
        return int(Path("/proc/self/io").read_text().split()[1])
    except OSError:
        return 0


def memory_prefix(link: Coordinator, settings: Settings) -> str:
    """Of the site's files in shared memory. The run removes them when it ends."""
    folder = os.environ.get("VIADUCT_SHM_DIR") or "/dev/shm"
    return f"{folder}/viaduct-{link.job}-{settings.site}-seal"


class CheckpointManager:
    """The script's thread seals. Another thread saves when the run stops, whatever the script does.
    """

    def __init__(self, settings: Settings, site: Site, link: Coordinator, frozen: Frozen) -> None:
        """Collective."""
        self._site, self._link = site, link
        self._resume_mends_nan = bool(settings.local or settings.rolls_back)
        self._seals = Seals(memory_prefix(link, settings), site, settings.site, frozen)
        self._folder = Path(os.environ["VIADUCT_RUN"], "ckpt", settings.site)
        self.checkpoints = Checkpoints(self._folder, site, settings.site, settings.checkpoint_keep,
                                       {})
        self._timer: Timer | None = None
        if settings.checkpoint_every_s and site.rank == 0:
            self._timer = Timer(f"{memory_prefix(link, settings)}-time",
                                settings.checkpoint_every_s)
        self._lock = threading.Lock()
        # A seal counts if all ranks have it from the same start.
        found: list[list[SealHeader | None]] = site.share(self._seals.labels)
        self.slots: list[Label | None] = [
            header["label"] if header and all(other[slot] == header for other in found) else None
            for slot, header in enumerate(found[0])]
        self._after = [header.get("after") if header else None for header in found[0]]
        self._last_step: int | None = None       # set when the script leaves
        self._last_round = 0
        self._last_saving: Future[Future[None]] = Future()
        self._periodic_saving: Future[None] | None = None       # the newest
        self._newest: int | None = None
        self._kept: int | None = None    # the slot that must not be overwritten
        self.open_entry: Callable[[], Source] | None = None     # the state got by following
        # Of that state, or of the checkpoint that was restored. No meeting may go back behind it.
        self._entered: Key | None = None
        self.reached_step = 0       # of the newest boundary
        self._stopped_at: Label | None = None       # the seal that a stop has kept
        self._stop_note = Path(os.environ["VIADUCT_RUN"], "state", f"stopped-{settings.site}")
        if site.rank == 0:
            self._stop_note.unlink(missing_ok=True)
        self._drain_note = self._stop_note.with_name(f"drained-{settings.site}")    # of the agent
        threading.Thread(target=self._obey, name="viaduct-keeper", daemon=True).start()

    @property
    def newest(self) -> Label | None:
        """The seal that the next contribution names."""
        return None if self._newest is None else self.slots[self._newest]

    @property
    def was_drained(self) -> bool:
        """And has neither a seal nor a periodic checkpoint since. Only rank 0 knows."""
        return not any(self.slots) and fresh.renewed(self._drain_note).exists()

    @property
    def sealed_at(self) -> tuple[int, int] | None:
        """The step and the epoch of the newest seal."""
        label = self.newest
        return (label["step"], label["epoch"]) if label else None

    @property
    def is_save_due(self) -> bool:
        """Whether this rank asks for a checkpoint by time. They must not pile up on a slow disk."""
        return self._timer is not None and self._timer.is_due and not self._seals.has_readers

    @property
    def is_saving(self) -> bool:
        """Whether a checkpoint still reads one of this rank's slots."""
        return self._seals.is_held(0) or self._seals.is_held(1)

    @property
    def is_next_slot_held(self) -> bool:
        """The same of the slot that is overwritten once the newest seal is committed."""
        return self._seals.is_held(1 if self._newest == 0 else 0)

    def spare_bytes(self) -> int:
        return self._seals.spare_bytes()

    def prepare_seals(self, like: Source) -> None:
        """For a state like this one. The ranks of a site keep each tensor at least once."""
        frozen = {f"parameters/{name}" for tree in like.trees.values()
                  for name, row in tree["parameters"].items() if row[4]}
        self._seals.prepare(like.size_bytes(without=frozen) // self._site.size)

    @property
    def after(self) -> list[Key]:
        """For each seal, the one that was committed when it was written."""
        return [key for label, key in zip(self.slots, self._after) if label and key]

    def slot_of(self, key: Key | None) -> int | None:
        """None: no seal has this key."""
        return next((i for i, label in enumerate(self.slots) if label and key_of(label) == key),
                    None)

    def go_on_from(self, slot: int | None, version: int) -> None:
        """After a start. slot None: from a checkpoint, or from the script's first state."""
        self._newest = self._kept = slot
        label = self.newest
        if label and (label["generation"], label["round"]) == (self._link.generation, version):
            self._kept = restart_policy.committed_slot(self.slots, self._link.generation, version)

    def seal(self, label: Label, snapshot: Snapshot) -> Written:
        """Overwrites the slot that no other site counts on."""
        slot = 1 if self._kept == 0 else 0
        kept = None if self._kept is None else self.slots[self._kept]
        with self._lock:
            self.slots[slot], self._after[slot] = None, key_of(kept) if kept else self._entered
            header: SealHeader = {"label": label, "start": os.environ["VIADUCT_INCARNATION"],
                                  "after": self._after[slot]}
            written = self._seals.write(slot, header, snapshot, may_add_file=True)
            self.slots[slot], self._newest = label, slot
        self.open_entry = None
        return written

    def committed(self) -> None:
        """A round that named the newest seal is committed."""
        self._kept = self._newest

    def leaves_at(self, step: int, last_round: int) -> None:
        """The script is in run.leave(). It saves this step itself, if that round is committed."""
        self._last_round = last_round
        self._last_step = step

    def open(self, label: Label) -> Source:
        """A seal, or else a checkpoint, to restore from."""
        if self.open_entry:
            self._entered = key_of(label)
            return self.open_entry()
        slot = self.slot_of(key_of(label))
        if slot is not None:
            return self._seals.open(slot)
        self._entered = key_of(label)       # a checkpoint of the first seal would replace it
        return self.checkpoints.open(label)

    def save(self, label: Label, final: bool = False, periodic: bool = False,
             only_finite: bool = False) -> Future[None]:
        """Writes a seal as a checkpoint in the background, and tells the coordinator.

        final: the script leaves. A last seal that a meeting hands on, or a stop saves, ends no run.
        periodic: the training goes on.
        """
        slot = self.slot_of(key_of(label))
        assert slot is not None
        if self._timer:
            self._timer.reset()
        if final:
            self._seals.frozen.drop_copies()
        saving = self.checkpoints.save(self._seals, slot, label, label["summary"], periodic,
                                       only_finite)
        if final:
            self._last_saving.set_result(saving)
        if periodic:
            self._periodic_saving = saving
        if self._site.rank == 0:
            saving.add_done_callback(lambda done: self._tell_saved(label, final, done))
        if self._site.rank == 0 and periodic and fresh.renewed(self._drain_note).exists():
            saving.add_done_callback(self._forget_drain)
        return saving

    def _forget_drain(self, done: Future[None]) -> None:
        if not done.exception():
            self._drain_note.unlink(missing_ok=True)

    def _tell_saved(self, label: Label, final: bool, done: Future[None]) -> None:
        # A hub has no manifest. The counts of the sources would not fit the message.
        summary = json.dumps({"summary": {**label["summary"], "sources": None}})
        self._link.saved(label["step"], final, str(done.exception() or ""), summary)

    def save_if_finite(self, label: Label) -> Future[None]:
        """For a seal that no boundary has checked. A resume prefers it to a sound checkpoint."""
        return self.save(label, only_finite=self._must_be_finite(label))

    def _must_be_finite(self, label: Label) -> bool:
        return label["step"] > 0 and not self._resume_mends_nan

    def _obey(self) -> None:
        order = self._link.order()
        if order is None:       # a checkpoint may have the committed seal already
            self._note_stop(self._kept)
            return
        version, step = order
        with self._lock:
            slot = restart_policy.slot_to_save(self.slots, self._link.generation, version, step,
                                               leaves=self._last_step is not None)
            label = None if slot is None else self.slots[slot]
            saving = None
            if slot is not None and label:
                if self._timer:
                    self._timer.reset()
                saving = self.checkpoints.save(
                    self._seals, slot, label, label["summary"],
                    only_finite=self._must_be_finite(label), committed=label["step"] == step)
        self._note_stop(slot)
        if not saving and step == self._last_step and self._last_round < version:
            saving = self._last_saving.result()     # of the script's thread
        if saving and self._site.rank:      # rank 0 sees the files of all
            wait([saving])
        elif saving:
            self._show_progress(saving)
            if label:
                self._answer_stop(label, saving)
        elif self._site.rank == 0:
            saved = any(found["step"] == step for found in self.checkpoints.labels(True))
            self._link.saved(step, False, "" if saved else
                             "this site had not finished that step, so it saved nothing")

    def _answer_stop(self, label: Label, done: Future[None]) -> None:
        """The answer may end the run, and other sites may have only the periodic checkpoint."""
        if self._periodic_saving:
            self._show_progress(self._periodic_saving)
        self._tell_saved(label_of(self._folder / folder_name(label)) or label, False, done)

    def _note_stop(self, slot: int | None) -> None:
        """run/resume/resume_line.c tells from this file how many steps a resume repeats."""
        self._stopped_at = None if slot is None else self.slots[slot]
        self._write_stop_note()

    def note_boundary(self, step: int) -> None:
        """After a stop, local steps go on until their next exchange."""
        self.reached_step = step
        self._write_stop_note()

    def _write_stop_note(self) -> None:
        label = self._stopped_at
        if label and self._site.rank == 0 and self.reached_step > label["step"]:
            with contextlib.suppress(OSError):
                self._stop_note.touch(0o600)
                self._stop_note.write_text(f"{label['step']} {self.reached_step}\n")

    def _show_progress(self, saving: Future[None]) -> None:
        """The coordinator waits for a checkpoint as long as its files change, or are hashed."""
        seen, read_bytes = -1, _read_bytes()
        while wait([saving], PROGRESS_S).not_done:
            with contextlib.suppress(OSError):      # a file was renamed meanwhile
                size_bytes = sum(path.stat().st_size for path in self._folder.rglob("*"))
                before, read_bytes = read_bytes, _read_bytes()
                if size_bytes != seen or read_bytes - before > PROGRESS_BYTES:
                    self._link.progress()
                seen = size_bytes
