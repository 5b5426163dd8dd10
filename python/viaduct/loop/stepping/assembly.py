"""Makes the parts of a rank, and hands each the others that it needs.

Prepared comes before the link, which must know the layout of the sums. Parts comes after it. In
between, Run begins to report errors through the link. No part gets either of these two classes.
"""
from __future__ import annotations

import functools
from collections.abc import Callable, MutableMapping
from typing import NamedTuple, TypeVar

import torch

from ...common.local_steps.late_outer import LateOuter
from ...common.settings import Settings
from ...common.tensors import devices
from ..checkpoint import origin
from ..checkpoint.manager import CheckpointManager, memory_prefix
from ..checkpoint.state_sync import Outcome, StateSync
from ..mesh.site import Site
from ..mesh.sums import Sums
from ..notices import Notices
from ..position import Position
from ..progress import Progress
from ..settings import rehearsal_orders
from ..state.capture import State
from ..sync.communicator import Communicator
from ..sync.counts.metrics import Metrics
from ..sync.duplicate_data import DuplicateCheck
from ..sync.equality.beginning import Beginning
from ..sync.equality.buffers import Buffers
from ..sync.equality.by_notes import table_of
from ..sync.exchange.exchanges import Exchanges
from ..sync.exchange.group import Group
from ..sync.exchange.topk_exchange import TopKExchange
from ..sync.gradients.ddp import Handover
from ..sync.gradients.grad_hooks import GradHooks
from ..sync.merges.companion_merge import Followers
from ..sync.merges.health import Health, statistics_of
from ..sync.merges.merge_watch import MergeWatch
from ..sync.merges.writes import Writes
from ..sync.overlap import Overlap
from ..sync.sites.roster import Roster, to_replay
from ..sync.weights import Weights
from .batches import Feeds, Peers
from .learned import Learned
from .loader_set import LoaderSet
from .migration import Migration
from .pace import Pace
from .resume import Resume, Start
from .rollback import Rollback
from .sealing import Sealing
from .snapshots import Snapshots, StateCheck
from .steps import Steps

FeedsT = TypeVar("FeedsT", bound=Feeds)


class Prepared:
    """The script's model and state: checked, equal inside the site, and hooked."""

    def __init__(self, settings: Settings, site: Site, named: MutableMapping[str, object],
                 share_buffers: bool) -> None:
        """Collective."""
        self.settings, self.site, self.named = settings, site, named
        self.has_origin = bool(settings.site) and origin.load_weights(site)
        self.state = State(site, site.model, named)
        modules = [value for value in named.values() if isinstance(value, torch.nn.Module)]
        self.parameters = self.state.parameters()
        self.sums = Sums(site, self.parameters, modules)
        self.topk = TopKExchange(self.sums, settings.density) if settings.density else None
        self.beginning = Beginning(site, named, self.parameters, self.state.frozen, share_buffers)
        self.sums.equalize()
        self.beginning.at_join()
        self.state.check()
        self.hooks = GradHooks(self.state, self.parameters)
        self.buffers = Buffers(site, self.state.buffers if share_buffers else None)
        self.ddp = Handover([site.model, *modules])
        self.duplicates = DuplicateCheck(site.model if settings.across else None)

    def connect(self) -> Exchanges:
        """Joins the run."""
        chunks, own = (self.sums.chunks, self.sums.own) if self.settings.across else ([], range(0))
        return Exchanges(self.settings, self.site, chunks, own, self.buffers.size_bytes,
                         self.topk.words if self.topk else ())


class _Joined(NamedTuple):
    """What a script outside a run lacks."""

    exchanges: Exchanges
    manager: CheckpointManager
    new_meeting: Callable[[], StateSync]
    outcome: Outcome
    gpus: set[torch.device]     # of this rank's parameters
    pace: Pace | None


def _find_start(prepared: Prepared, exchanges: Exchanges) -> _Joined:
    settings, site = prepared.settings, prepared.site
    manager = CheckpointManager(settings, site, exchanges.link, prepared.state.frozen)
    if settings.across:
        prepared.beginning.before_meeting(memory_prefix(exchanges.link, settings))
    new_meeting = functools.partial(StateSync, settings, site, exchanges, manager,
                                    prepared.beginning.table, state=prepared.state)
    outcome = new_meeting().after_start(lambda: Group(
        settings, site, [], names=prepared.parameters, sums=prepared.sums, topk=prepared.topk,
        exchanges=exchanges))
    gpus = {p.device for p in prepared.parameters.values() if devices.is_gpu(p.device)}
    exchanges.journal.reuses_files = bool(gpus)
    is_paced = settings.paced and not rehearsal_orders().get("drill")
    return _Joined(exchanges, manager, new_meeting, outcome, gpus,
                   Pace(settings, exchanges, manager, bool(gpus)) if is_paced else None)


def _roster_of(settings: Settings, outcome: Outcome) -> Roster:
    label = outcome.label
    roster = Roster(label.get("rounds", "") if label else "",
                    to_replay(settings.replay, settings.sites))
    if outcome.members:
        roster.met(label["step"] if label else 0, dict(outcome.members), outcome.bases,
                   outcome.donors, borrowers=outcome.borrowers,
                   open_readers=dict(label["members"]) if label and "steps_of" in label else ())
    return roster


class Parts:
    """What Run delegates to. The state stays as it is until the script reaches its loop."""

    def __init__(self, prepared: Prepared, progress: Progress, exchanges: Exchanges | None,
                 check_state: StateCheck | None) -> None:
        """Collective. exchanges: None outside a run."""
        settings, site, state = prepared.settings, prepared.site, prepared.state
        joined = _find_start(prepared, exchanges) if exchanges else None
        outcome = joined.outcome if joined else Outcome(None, None)
        label = outcome.label
        self.settings, self._prepared, self._progress = settings, prepared, progress
        self.position = Position(label["position"] if label else None)
        self.notices = Notices(exchanges.link if exchanges else None, site.rank, progress)
        self.loaders, self.metrics = LoaderSet(prepared.named), Metrics()
        members = outcome.members or (
            label["members"] if label else [(settings.site, site.data_size)])
        self.group = Group(settings, site, members, names=prepared.parameters, sums=prepared.sums,
                           topk=prepared.topk, exchanges=exchanges)
        self.comm = Communicator(
            settings, group=self.group, progress=progress, metrics=self.metrics,
            loaders=self.loaders, notices=self.notices, sealer=joined.manager if joined else None,
            pacer=joined.pace if joined else None,
            started_at=(label["step"], label["epoch"]) if label else (0, 0))
        if settings.across:
            self.comm.roster = _roster_of(settings, outcome)
        self._begin_equal(joined)
        watch = (MergeWatch(prepared.parameters, progress, self.notices)
                 if settings.local else None)
        self.followers = Followers(
            settings, prepared.named, prepared.parameters, frozen=state.frozen, check=check_state,
            buffers=prepared.buffers, group=self.group, comm=self.comm, notices=self.notices)
        writes = Writes(prepared.parameters)
        health = Health(
            settings, prepared.named, prepared.parameters, group=self.group, progress=progress,
            notices=self.notices, metrics=self.metrics, roster=self.comm.roster, writes=writes,
            shares_buffers=prepared.buffers.are_shared) if settings.local else None
        self.weights = Weights(
            settings, state, prepared.parameters, group=self.group, comm=self.comm,
            hooks=prepared.hooks, buffers=prepared.buffers, ddp=prepared.ddp,
            duplicates=prepared.duplicates, beginning=prepared.beginning, watch=watch,
            followers=self.followers, health=health, writes=writes, tell=self.notices.tell,
            statistics=functools.partial(statistics_of, site.model, prepared.named))
        rollback = Rollback(
            Learned(site.model, prepared.named, state.frozen, self.weights.outer), prepared.named,
            group=self.group, comm=self.comm, weights=self.weights, metrics=self.metrics,
            position=self.position, progress=progress,
            notices=self.notices) if settings.rolls_back else None
        self.snapshots = Snapshots(
            (settings.site, site.rank, site.size), state=state, named=prepared.named,
            progress=progress, comm=self.comm, metrics=self.metrics, loaders=self.loaders,
            weights=self.weights, notices=self.notices, check=check_state, rollback=rollback)
        self.start = self._start(joined) if joined else Start()
        self.steps = Steps(
            settings, state=state, position=self.position, progress=progress, comm=self.comm,
            metrics=self.metrics, weights=self.weights, overlap=self._overlap(),
            snapshots=self.snapshots, sealing=self._sealing(joined) if joined else None,
            start=self.start, notices=self.notices, rollback=rollback)
        if watch:
            self.steps.observe(watch.end_step)

    def feeds(self, kind: type[FeedsT], on_batch: Callable[[object], None] | None) -> FeedsT:
        return kind(self.steps, start=self.start, position=self.position, progress=self._progress,
                    loaders=self.loaders, metrics=self.metrics, hooks=self._prepared.hooks,
                    duplicates=self._prepared.duplicates, notices=self.notices,
                    peers=Peers(self.group, self.comm, self.settings.seed), on_batch=on_batch)

    def _begin_equal(self, joined: _Joined | None) -> None:
        if not joined or not joined.outcome.tables:
            return
        beginning, label = self._prepared.beginning, joined.outcome.label
        tables = {site: table_of(each) for site, each in joined.outcome.tables.items()}
        if label:
            beginning.from_saved(next(iter(tables.values())),
                                 functools.partial(joined.manager.open, label))
            return
        beginning.from_first_site(tables, self.group, self.comm)
        if beginning.uneven:
            self.notices.tell("buffers_differ", (
                f"the buffer '{beginning.uneven[0]}' differs between the ranks, and each rank of a "
                "sharded model keeps its own. If it must be equal, build it with one seed"))

    def _start(self, joined: _Joined) -> Start:
        prepared, outcome, label = self._prepared, joined.outcome, joined.outcome.label
        if label is None and prepared.has_origin and (folder := origin.of_earlier_interface()):
            migration = Migration(folder, prepared.site.model, prepared.named,
                                  position=self.position, loaders=self.loaders,
                                  outer=self.weights.outer)
            self._progress.skip_to(migration.step)
            return migration
        if label is None:
            others = [name for name in prepared.parameters if name.startswith("state/")]
            if prepared.has_origin and others:
                self.notices.tell("from_model_only", (
                    "--from has loaded the model of viaduct.join. Weights in state=, such as "
                    f"'{others[0]}', begin as the script made them. "
                    "If you need them, load them in the script"))
            return Start()
        self._progress.skip_to(label["step"])
        if label["step"]:
            prepared.duplicates.close()
        return Resume(
            self.settings, label, outcome,
            open_state=joined.manager.open, link=joined.exchanges.link, state=prepared.state,
            named=prepared.named, snapshots=self.snapshots, position=self.position,
            progress=self._progress, group=self.group, comm=self.comm, notices=self.notices,
            followers=self.followers)

    def _overlap(self) -> Overlap | None:
        outer = self.weights.outer
        if not isinstance(outer, LateOuter):
            return None
        return Overlap(self.settings, outer, group=self.group, comm=self.comm, weights=self.weights,
                       loaders=self.loaders, progress=self._progress, notices=self.notices)

    def _sealing(self, joined: _Joined) -> Sealing:
        return Sealing(
            self.settings, joined.exchanges, joined.manager, new_meeting=joined.new_meeting,
            snapshots=self.snapshots, position=self.position, progress=self._progress,
            group=self.group, comm=self.comm, metrics=self.metrics, loaders=self.loaders,
            outer=self.weights.outer, pace=joined.pace, gpus=joined.gpus)
