"""The actions of a boundary that exist only in a run: seal, save, and meet."""
from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection, Iterator

import torch

from ...common import timing
from ...common.checkpoint.labels import Label
from ...common.local_steps.outer import Outer
from ...common.settings import Settings
from ...common.tensors import devices
from ..checkpoint.manager import CheckpointManager
from ..checkpoint.state_sync import StateSync
from ..position import Position
from ..progress import Progress
from ..settings import rehearsal_orders
from ..sync.communicator import Communicator
from ..sync.counts.metrics import Metrics
from ..sync.exchange.exchanges import Exchanges, waiting
from ..sync.exchange.group import Group
from ..sync.notes import LEAVE
from .loader_set import LoaderSet
from .pace import Pace
from .snapshots import Snapshots


class Sealing:
    """All methods are collective."""

    def __init__(self, settings: Settings, exchanges: Exchanges, manager: CheckpointManager, *,
                 new_meeting: Callable[[], StateSync], snapshots: Snapshots, position: Position,
                 progress: Progress, group: Group, comm: Communicator, metrics: Metrics,
                 loaders: LoaderSet, outer: Outer | None, pace: Pace | None,
                 gpus: Collection[torch.device]) -> None:
        self._exchanges, self._manager, self._new_meeting = exchanges, manager, new_meeting
        self._snapshots, self._position, self._progress = snapshots, position, progress
        self._group, self._comm, self._metrics = group, comm, metrics
        self._loaders, self._outer = loaders, outer
        self._pace, self._gpus, self._across = pace, gpus, settings.across
        self._may_wait = False      # a checkpoint may hold a slot of some rank
        self._drill_steps = rehearsal_orders().get("seals") if settings.paced else None

    @property
    def sealed_step(self) -> int:
        label = self._manager.newest
        return label["step"] if label else 0

    @property
    def pace(self) -> int:
        """A drill seals where its run did, so that both report the losses of the same steps."""
        if self._drill_steps is None:
            return self._comm.pace
        return 1 if self._progress.step in self._drill_steps else self._progress.step + 2

    @property
    def is_sealed_here(self) -> bool:
        """Whether no exchange has come since the newest seal."""
        label = self._manager.newest
        return label is not None and label["round"] == self._exchanges.round

    def note_boundary(self) -> None:
        self._manager.note_boundary(self._progress.step)
        if self._pace:
            self._pace.note_boundary(self._progress.step)

    @contextlib.contextmanager
    def timed(self) -> Iterator[None]:
        """For work that reads the state. The kernels that the step has left are not its cost."""
        for gpu in self._gpus:
            devices.module_of(gpu).current_stream(gpu).synchronize()
        with timing.part("seals"):
            yield

    def seal(self, final: bool = False) -> None:
        with self.timed():
            began_s, before = time.monotonic(), self._manager.newest
            self._metrics.seal()
            written = self._manager.seal(self._label(final), self._snapshots.capture())
            # The first seal of a site that comes in has only the steps of other sites.
            if before and self._outer and self._outer.is_open and self._group.site.rank == 0:
                self._exchanges.link.sealed(self._progress.step)
            self._exchanges.release_sums()
            if self._pace:
                self._pace.note_seal(time.monotonic() - began_s, written.slot_s, written.size_bytes)
            if self._may_wait and not final:
                self._await_ranks()

    def _await_ranks(self) -> None:
        """A rank may have waited for its disk. In NCCL, the others would reach a timeout."""
        self._may_wait = any(self._group.site.gather(b"1" if self._manager.is_saving else b""))

    @timing.part("seals")
    def save(self) -> None:
        saving = self._manager.save(self._newest(), periodic=True)
        if self._comm.roster.saves(self._progress.step):
            saving.result()     # a replay may lose this site at once, and still needs its base
        self._await_ranks()     # a rank may have copied its frozen parameters
        self._progress.note_saved(self._progress.step)
        self._comm.note_saved()

    def meet(self) -> None:
        self._comm.roster.begin_meeting()
        self._comm.exchange("compare")      # a meeting would not tell the losses of the seal
        totals = self._comm.totals()._replace(meets=True)
        outcome = self._new_meeting().welcome(self._newest(), totals, self._outer,
                                              self._comm.points())
        members = outcome.members or []
        self._comm.roster.met(self._progress.step, dict(members), outcome.bases, outcome.donors)
        self._comm.note_meeting(members, outcome.borrowers)
        self.seal()

    def leave(self, has_gradients: bool) -> None:
        """Commits the last step. It returns when this site's checkpoint of it is published.

        has_gradients: of batches behind that step, which a longer run would still apply.
        """
        deferred = self._metrics.take_deferred_last()
        for loader in self._loaders[:1]:        # run.sources allows no other
            loader.leave_out(deferred, for_good=not has_gradients)
        untrained = 0 if has_gradients else self._metrics.samples_since_step
        self._metrics.seal()
        if not self._across:
            self._skip_repeated_rounds()
        self._manager.leaves_at(self._progress.step, self._exchanges.round)
        self._comm.exchange(LEAVE)
        self._metrics.samples.drop_untrained(untrained)
        self.seal(final=True)
        failure = self._manager.save(self._newest(), True).exception()
        if failure and self._group.site.rank:       # rank 0 has told the coordinator of its own
            raise failure
        waiting(self._exchanges.link.finish)
        if self._group.site.rank == 0:
            self._manager.checkpoints.end_loans()

    def _skip_repeated_rounds(self) -> None:
        """Kernels that are not deterministic can end the loop earlier than before a restart."""
        exchanges = self._exchanges
        if exchanges.round < exchanges.version:
            newest = exchanges.stored(exchanges.version - 1).notes.values()
            has_left = any(note.kind == LEAVE for note in newest)
            exchanges.repeat_from(exchanges.version - has_left, exchanges.needed_from)

    def _newest(self) -> Label:
        label = self._manager.newest
        assert label        # boundary.keeping() seals first
        return label

    def _label(self, final: bool) -> Label:
        progress = self._progress
        label: Label = {
            "generation": self._exchanges.link.generation, "round": self._exchanges.round,
            "step": progress.step, "epoch": progress.epoch, "members": self._group.members,
            "final": final, "position": self._position.describe(final),
            "summary": {"steps": progress.step, "batch": self._comm.global_batch(),
                        **(self._metrics.summary() if final else {}),
                        **self._loaders.summary(self._comm.samples, self._comm.skipped)}}
        if self._outer and self._outer.is_open:
            label["steps_of"] = self._group.name
        if self._across:
            label["rounds"], label["site"] = self._comm.roster.text, self._group.name
        return label
