"""The actions of a boundary that exist only in a run: seal, save, and meet."""
from __future__ import annotations

from collections.abc import Callable

from ..checkpoint.manager import CheckpointManager
from ..checkpoint.records import Label
from ..checkpoint.state_sync import StateSync
from ..position import Position
from ..progress import Progress
from ..sync.communicator import Communicator
from ..sync.exchanges import Exchanges, waiting
from ..sync.group import Group
from ..sync.metrics import Metrics
from ..sync.notes import LEAVE
from ..sync.outer import Outer
from .loader_set import LoaderSet
from .snapshots import Snapshots


class Sealing:
    """All methods are collective."""

    def __init__(self, exchanges: Exchanges, manager: CheckpointManager, *,
                 new_meeting: Callable[[], StateSync], snapshots: Snapshots, position: Position,
                 progress: Progress, group: Group, comm: Communicator, metrics: Metrics,
                 loaders: LoaderSet, outer: Outer | None) -> None:
        self._exchanges, self._manager, self._new_meeting = exchanges, manager, new_meeting
        self._snapshots, self._position, self._progress = snapshots, position, progress
        self._group, self._comm, self._metrics = group, comm, metrics
        self._loaders, self._outer = loaders, outer

    @property
    def is_sealed_here(self) -> bool:
        """Whether no exchange has come since the newest seal."""
        label = self._manager.newest
        return label is not None and label["round"] == self._exchanges.round

    def seal(self, thorough: bool = False, final: bool = False) -> None:
        self._metrics.seal()
        self._manager.seal(self._label(final), self._snapshots.capture(thorough))
        self._exchanges.release_sums()

    def save(self) -> None:
        self._manager.save(self._newest())
        self._progress.note_saved(self._progress.step)
        self._comm.note_saved()

    def meet(self) -> None:
        self._comm.exchange("compare")      # a meeting would not tell the losses of the seal
        totals = self._comm.totals()._replace(meets=True)
        self._comm.note_meeting(self._new_meeting().welcome(self._newest(), totals))
        self.seal()

    def leave(self) -> None:
        """Commits the last step. It returns when this site's checkpoint of it is published."""
        self._metrics.seal()
        self._manager.leaves_at(self._progress.step)
        self._comm.exchange(LEAVE)
        self.seal(thorough=True, final=True)
        failure = self._manager.save(self._newest(), True).exception()
        if failure and self._group.site.rank:       # rank 0 has told the coordinator of its own
            raise failure
        waiting(self._exchanges.link.finish)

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
                        **self._loaders.summary(self._comm.samples)}}
        if self._outer and self._outer.is_open:
            label["steps_of"] = self._group.name
        return label
