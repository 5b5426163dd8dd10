"""What a seal keeps of the loop itself, beside the script's state. The keys are a stored format."""
from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, TypedDict

from ...common.local_steps.late_outer import LateOuter
from ...common.local_steps.outer import OuterState
from ..data import changes
from ..mesh.site import Site
from ..notices import Notices
from ..progress import Progress
from ..state.capture import State
from ..state.reader import Source
from ..state.tensor_file import Snapshot
from ..sync.communicator import Communicator
from ..sync.counts.metrics import Metrics, MetricsState, share_of
from ..sync.sites.drift import Witness
from ..sync.weights import Weights
from .loader_set import LoaderSet
from .rollback import Rollback

StateCheck = Callable[[Mapping[str, object]], None]


class _LaterCounters(TypedDict, total=False):
    pace: int       # absent: 1
    skipped: int    # absent: 0


class Counters(_LaterCounters):
    step: int
    epoch: int
    compared_step: int
    saved_step: int
    samples: int
    save_asked: bool
    newcomers: bool
    counted: bool


class _LaterState(TypedDict, total=False):
    course: dict[str, Any]
    witness: list[Any]
    health: dict[str, Any] | None
    rollback: dict[str, Any] | None


class LoopState(_LaterState):
    who: list[str | int]        # wrote it: site, rank, ranks of the site
    progress: Counters
    tally: MetricsState
    batches: dict[str, int]
    loaders: list[Any]          # each kind of loader has its own form
    gradients: list[str]        # not yet averaged
    outer: OuterState | None


class Snapshots:
    """check: refuses named state that must not leave the site."""

    def __init__(self, who: tuple[str, int, int], *, state: State, named: Mapping[str, object],
                 progress: Progress, comm: Communicator, metrics: Metrics, loaders: LoaderSet,
                 weights: Weights, notices: Notices, check: StateCheck | None,
                 rollback: Rollback | None) -> None:
        self._rollback = rollback
        self._who, self._state, self._named, self._check = who, state, named, check
        self._progress, self._comm, self._metrics = progress, comm, metrics
        self._loaders, self._weights, self._notices = loaders, weights, notices

    def capture(self) -> Snapshot:
        """Collective."""
        hooks = self._weights.hooks
        self._weights.check_gradients()
        if self._check:
            self._check(self._named)
        snapshot = self._state.capture(self._loop_state(), hooks.pending())
        if hooks.has_unchecked:
            hooks.check_optimizers(self._named, self._notices.tell)
        return snapshot

    def _loop_state(self) -> LoopState:
        progress, comm, loaders = self._progress, self._comm, self._loaders
        site, rank, size = self._who
        outer = self._weights.outer
        counters: Counters = {
            "step": progress.step, "epoch": progress.epoch, "compared_step": progress.compared_step,
            "saved_step": progress.saved_step, "samples": comm.samples,
            "save_asked": comm.save_asked, "newcomers": comm.newcomers, "counted": loaders.counted}
        if comm.pace > 1:
            counters["pace"] = comm.pace
        if comm.skipped:
            counters["skipped"] = comm.skipped
        health = self._weights.health
        return {"who": [site, rank, size], "progress": counters,
                "tally": self._metrics.state_dict(), "batches": dict(loaders.open_batches),
                "loaders": [changes.saved_form(loader) for loader in loaders.lasting],
                "course": loaders.state_dict(self._who),
                "gradients": self._weights.hooks.kept(), "witness": list(self._weights.witness),
                "health": health.state_dict() if health else None,
                "rollback": self._rollback.state_dict() if self._rollback else None,
                "outer": outer.state_dict() if outer else None}

    def load_loaders(self, saved: LoopState, may_differ: bool) -> changes.Continuation | None:
        """Before load(). Those that an epoch makes exist only at the second restore."""
        loaders, lasting = self._loaders, len(self._loaders.lasting)
        states = [*saved["loaders"],
                  *saved.get("course", {}).get("loaders", ())[:len(loaders) - lasting]]
        if may_differ:
            return changes.Continuation(loaders, states)
        if len(saved["loaders"]) != lasting:
            raise RuntimeError(f"the script had {len(saved['loaders'])} loaders at step "
                               f"{saved['progress']['step']}, and has {lasting} now. Call "
                               "run.loader(...) once for each data set, before the loop.")
        for loader, state in zip(loaders, states):
            changes.load(loader, state)
        return None

    def take_over(self, saved: LoopState, enters: bool, may_differ: bool) -> None:
        """After a meeting, when the loaders have their present readers."""
        if (donor := str(saved["who"][0])) != self._who[0]:
            self._loaders.take_over(donor, enters, may_differ)
        course = self._loaders.course
        if donor != self._who[0]:
            course.maybe_short = []
        if (may_differ or donor != self._who[0]) and not course.ahead.varies:
            course.before_first = list(range(len(self._loaders)))

    def load(self, saved: LoopState, pending: Collection[str], borrows: bool) -> None:
        """pending: gradients that the seal had. borrows: its open steps are of other readers."""
        counters, loaders, outer = saved["progress"], self._loaders, self._weights.outer
        loaders.restore(open_batches=saved["batches"], counted=counters["counted"])
        loaders.load_state_dict(saved.get("course", {}), self._who)
        self._progress.restore(step=counters["step"], epoch=counters["epoch"],
                               compared_step=counters["compared_step"],
                               saved_step=counters["saved_step"])
        self._comm.restore(samples=counters["samples"], save_asked=counters["save_asked"],
                           newcomers=counters["newcomers"], pace=counters.get("pace", 1))
        self._metrics.restore(saved["tally"] if tuple(saved["who"]) == self._who else None)
        self._metrics.follow(self._state.optimizers())      # an exchange may precede the boundary
        self._weights.hooks.restore(saved["gradients"], pending)
        self._comm.skipped = counters.get("skipped", 0)
        if health := self._weights.health:
            health.load_state_dict(saved.get("health") or {}, saved["who"][0] == self._who[0])
        if self._rollback and (rollback := saved.get("rollback")):
            self._rollback.load_state_dict(rollback)
        if outer and saved["outer"]:
            outer.load_state_dict(saved["outer"])
            if isinstance(outer, LateOuter) and saved["who"][0] != self._who[0]:
                outer.drop_residual()
            if borrows:
                self._weights.drop_steps()
        self._weights.restore_witness(Witness(*saved.get("witness", (0, 0.0))))

    def share_tallies(self, source: Source, site: Site, readers_then: int) -> None:
        """After load() of this site's own steps. If it had other ranks, the present ones tell
        their samples and losses."""
        if not source.mine or readers_then != site.data_size:
            self._metrics.restore(share_of(self._state.read_of_ranks(source, "tally"),
                                           readers_then, site.data_rank, site.data_size))

    def drop_sealed_losses(self) -> None:
        """After load(), if metrics.jsonl has them already."""
        self._metrics.tell()
