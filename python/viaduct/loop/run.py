"""What a script with its own loop calls. The work is done in stepping/."""
from __future__ import annotations

import atexit
import functools
import itertools
import math
import os
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from typing import TYPE_CHECKING, Any, TypeVar, Union, overload

import torch

from ..common.native.link import Link
from ..common.settings import DataSource, Settings
from ..errors import JOB_FAILED, Reporter, ends_only_process
from . import seeds
from .checks import late_export, own_weights, step_limit
from .checks.agreement import Agreement
from .checks.egress import Egress
from .checks.first_step import FirstStep
from .checks.forgotten import Forgotten, Script
from .checks.rates import Rates
from .checks.reads import Reads
from .checks.site_only import SiteOnly
from .checks.skipped_loop import SkippedLoop
from .checks.torchrun_trace import trace
from .data.loader import Loader
from .data.options import UNSET
from .errors import SourceError
from .logged_loss import LoggedLoss
from .mesh.site import Site, lost_peer
from .mixture import Mixture, Openers, check_openers
from .position import EPOCHS, MANUAL, STEPS
from .progress import Progress
from .settings import check_agrees
from .stepping.assembly import FeedsT, Parts, Prepared
from .stepping.batches import Feeds, RunLoader
from .stepping.schedules import Schedules
from .sync.equality.buffers import shares_by_default
from .sync.sites.evaluations import Evaluations

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh
    from transformers import PreTrainedTokenizerBase

    from .checks.rehearsal import Rehearsal
    from .data.shard_formats import Shards

Batch = TypeVar("Batch")
# Sized: a data set needs only __len__ and __getitem__.
Samples = Union[torch.utils.data.Dataset[object], Iterable[object], Sized]
Number = Union[float, torch.Tensor]
Parameters = Union[torch.nn.Module, torch.optim.Optimizer, Iterable[torch.Tensor]]


class Run:
    """This process's part in a run. `viaduct.join` makes it. All ranks must make the same calls.

    Alone and under `torchrun` it does the same, without other sites, seals and checkpoints.

    Attributes:
        state: What a restart restores besides the model. Entries may be added until the first step.

    Example:
        ```python
        run = viaduct.join(model, state={"optimizer": optimizer})
        run.state["schedule"] = schedule
        ```
    """

    def __init__(self, model: torch.nn.Module, state: Mapping[str, object] | None = None, *,
                 data_mesh: DeviceMesh | None = None, broadcast_buffers: bool | None = None,
                 settings: Settings | None = None) -> None:
        if not isinstance(model, torch.nn.Module):
            raise TypeError(f"viaduct.join: the model is a {type(model).__name__}, not an "
                            "nn.Module. Put several into an nn.ModuleDict, or name the others in "
                            "state=.")
        if not isinstance(state, (Mapping, type(None))):
            raise TypeError('viaduct.join: state= needs names: state={"optimizer": optimizer}.')
        self.state: dict[str, Any] = dict(state or {})
        self._trace = trace()
        # Under the torchrun of a rehearsal, a script without seeds gets those of the run.
        self._as_in_run = bool(self._trace and self._trace.under_torchrun)
        self._settings = settings or Settings(
            seed=int(os.environ["VIADUCT_SEED"]) if self._as_in_run else 0)
        if self._settings.across:
            _check_stays_in_site([model, *self.state.values()])
        shares = shares_by_default(model) if broadcast_buffers is None else broadcast_buffers
        self._site, self._progress = Site(model, data_mesh), Progress()
        prepared = Prepared(self._settings, self._site, self.state, shares)
        exchanges = prepared.connect() if settings else None
        self._link = exchanges.link if exchanges else None
        self._egress: Egress | None = None
        self._rehearsal: Rehearsal | None = None
        self._agreement: Agreement | None = None
        self._site_only: SiteOnly | None = None
        self._forgotten: Forgotten | None = None
        self._mixture: Mixture | None = None
        self._evaluations: Evaluations | None = None
        self._first_step: FirstStep | None = None
        self._skipped: SkippedLoop | None = None
        self._reads: Reads | None = None
        self._left = False
        self._end_call = "run.leave()"      # as the script knows it
        if settings:
            self._reporter = Reporter(self._fail,
                                      lambda why: lost_peer(why) or ends_only_process(why),
                                      settings.restricts)
            self._reporter.install()
            atexit.register(self._on_exit, os.getpid())
            if any(source.residency for source in settings.sources):
                self._egress = Egress([*settings.sites, *(s.name for s in settings.sources)])
        if exchanges and self._settings.compares_reads:
            self._reads = Reads(self._settings, self._site, exchanges)
        self._parts = Parts(prepared, self._progress, exchanges,
                            self._egress.check_state if self._egress else None)
        self._steps = self._parts.steps
        self._logged_loss = LoggedLoss(lambda loss: self._parts.metrics.add_loss(loss, 1.0),
                                       functools.partial(self._record, "logged_loss"))
        self._schedules = Schedules(
            self.state, position=self._parts.position, progress=self._progress,
            loaders=self._parts.loaders, group=self._parts.group, notices=self._parts.notices,
            has_step_limit=step_limit.in_callers)
        self._steps.observe(self._schedules.boundary)
        if self._link or self._as_in_run:
            seeds.seed_apart(self.rank)
        if self._trace:
            self._trace.joined(self, model, prepared.state)
        self._rates = Rates(Script(model, prepared.state, self.state, self._parts.loaders),
                            prepared.state, self.state, self._parts.notices.tell)
        if self._link:
            self._start_checks(self._link, prepared)
        self._began_apart, self._has_begun = prepared.beginning.began_apart, False
        self._steps.observe(self._check_first_boundary)
        self._feeds = self._new_feeds(Feeds)
        if self._link:
            own_weights.watch(self._site.model, prepared, self._parts, self._feeds, self.step)

    def _start_checks(self, link: Link, prepared: Prepared) -> None:
        parts = self._parts
        self._agreement = Agreement(
            link, state=prepared.state, named=self.state, loaders=parts.loaders,
            seed=self._settings.seed)
        if self._settings.across:
            self._site_only = SiteOnly(
                link, self._site.data_ranks, self._settings.sites[self._settings.hub], parts.group,
                lambda: parts.weights.seeds)
            self._steps.observe(self._site_only.boundary)
        if self._settings.across and self._settings.quorum and self._site.rank == 0:
            self._evaluations = Evaluations(
                self._site.model, lambda: link.value("viaduct.evaluates", 1, self.step))
        script = Script(self._site.model, prepared.state, self.state, parts.loaders)
        if self.step and self.resumed:
            self._forgotten = Forgotten(script, parts.position, parts.notices.tell)
            self._steps.observe(self._forgotten.boundary)
        if orders := os.environ.get("VIADUCT_REHEARSAL"):
            from .checks.drill import Drill
            from .checks.rehearsal import Rehearsal
            kind = Drill if '"drill": true' in orders else Rehearsal
            self._rehearsal = kind(
                orders, self._steps, site=self._site, site_name=self.site, resumed=self.resumed,
                state=prepared.state, named=self.state, position=parts.position,
                progress=self._progress, comm=parts.comm, script=script)

    def _check_first_boundary(self) -> None:
        if self._has_begun:
            return
        self._has_begun, is_scripts = True, self._parts.position.kind != MANUAL
        if self._link and not self._rehearsal:      # a rehearsal has its own verdict
            if is_scripts:
                self._rates.check_counters()
            if self.step:
                self._rates.check_restored()
        if is_scripts and self._site.assumes_replicas and not self.resumed:
            self._first_step = FirstStep(self._site, self._began_apart)

    def _end_watches(self) -> None:
        for each in (self._first_step, self._skipped):
            if each:
                each.close()
        self._first_step = self._skipped = None

    def _new_feeds(self, kind: type[FeedsT]) -> FeedsT:
        return self._parts.feeds(kind, self._rehearsal.delivered if self._rehearsal else None)

    # ---- where the run stands ----
    @property
    def rank(self) -> int:
        """This rank among the ranks of all sites that have different samples.

        Returns:
            A number below `world_size`. It can change when a site goes or comes.

        Example:
            ```python
            my_files = test_files[run.rank::run.world_size]
            ```
        """
        return self._parts.group.readers.index(self._parts.group.reader)

    @property
    def world_size(self) -> int:
        """The number of ranks that have different samples, at all sites together.

        Returns:
            At least 1. It changes when a site goes or comes.

        Example:
            ```python
            global_batch = 32 * run.world_size
            ```
        """
        return len(self._parts.group.readers)

    @property
    def site(self) -> str:
        """The site of this process.

        Returns:
            Its name in the spec. It is empty outside a run.

        Example:
            ```python
            folder = "/mnt/data" if run.site == "cloud" else "/scratch/data"
            ```
        """
        return self._settings.site

    @property
    def step(self) -> int:
        """The number of steps before the present one.

        Returns:
            The same count on all ranks. After a restart it is right from `viaduct.join` on.

        Example:
            ```python
            warmup = min(1.0, (run.step + 1) / 100)
            ```
        """
        return self._progress.step

    @property
    def progress(self) -> float:
        """The part of the loop that lies before the present step, however many sites take part.

        Returns:
            From 0 to 1, and the same on all ranks. In `epochs`, it counts the samples of
                `loader`; with data that have no length, whole epochs. In `steps`, it counts steps.
                It stands still while the samples of a lost site are read again.

        Example:
            ```python
            optimizer.param_groups[0]["lr"] = 0.01 * (1 - run.progress)
            ```
        """
        return self._schedules.fraction()

    @property
    def resumed(self) -> bool:
        """Whether this process goes on from a saved state.

        Returns:
            True after a restart or a resume. The loop then restores the state.

        Example:
            ```python
            print("going on" if run.resumed else "starting", "at step", run.step)
            ```
        """
        return self._parts.start.resumed

    # ---- data ----
    def loader(self, data: Samples | Shards, batch_size: int | None = UNSET,
               shuffle: bool | None = None, seed: int | None = None, **options: object) -> Loader:
        """Divides data among the ranks of all sites. Call it before the loop, or in each epoch.

        Args:
            data: A data set, a stream, `viaduct.Shards`, or a DataLoader, whose options it takes.
            batch_size: The samples in a batch of one rank; by default 1. None: no batching.
            shuffle: Whether each pass has a new order.
            seed: Of that order. By default, that of the sampler, the generator or the spec.
            **options: Those of DataLoader. For shards, also `by_shards` and `lookahead`.

        Returns:
            This rank's batches. Each sample of a pass goes to one rank.

        Example:
            ```python
            loader = run.loader(data, batch_size=32, shuffle=True, num_workers=2)
            ```
        """
        self._check_no_sources("run.loader")
        loader = RunLoader(self._feeds, data, batch_size=batch_size, shuffle=shuffle, seed=seed,
                           **options)
        self._feeds.add(loader)
        return loader

    def batches(self, loader: Iterable[Batch]) -> Iterator[Batch]:
        """Iterates over a loader that the script itself divides among the ranks.

        Args:
            loader: It, its sampler or its data set must be in `state`, and know the position.

        Returns:
            The batches of one pass. After a restart, the rest of the saved pass.

        Example:
            ```python
            run.state["loader"] = stateful_loader
            for epoch in run.epochs(3):
                for batch in run.batches(stateful_loader):
                    train(batch)
            ```
        """
        self._check_no_sources("run.batches")
        if self._agreement:
            self._agreement.own_loader(loader, self.world_size)
        return self._feeds.own(loader)

    def sources(self, openers: Openers, batch_size: int, shuffle: bool | None = None,
                seed: int | None = None, *, epoch_batches: int | None = None,
                shareable: Iterable[str] = (), **options: object) -> Loader:
        """Mixes the spec's `data.sources` in their shares. Outside a run the shares are equal.

        Args:
            openers: By source, a function that returns the data set or stream. It is called only at
                the sites that may read the source.
            batch_size: The samples in a batch of one rank.
            shuffle: Whether each pass over a source has a new order.
            seed: Of that order. By default, the seed of the spec.
            epoch_batches: Ends each loop over the loader after so many. By default it does not end.
            shareable: Entries of `state` that never hold a sample.
            **options: `collate_fn`, and the options of DataLoader about worker processes.

        Returns:
            This rank's batches. A source that ends begins again.

        Example:
            ```python
            loader = run.sources({"web": open_web, "notes": open_notes}, batch_size=8)
            ```
        """
        if self._parts.loaders or self._parts.position.loop:
            raise SourceError("call run.sources once, before the loop, and without run.loader.")
        # A rehearsal has only the sources of its machine.
        check_openers(openers, self._settings.sources, not self.site or bool(
            self._settings.sources and self._rehearsal))
        if self._egress:
            self._egress.shareable.update(shareable)
        self._mixture = self._mix(openers, epoch_batches, batch_size=batch_size, shuffle=shuffle,
                                  seed=seed, **options)
        self._parts.loaders.append(self._mixture)
        return self._mixture

    def _mix(self, openers: Openers, epoch_batches: int | None, **options: object) -> Mixture:
        sources = self._settings.sources or [DataSource(name) for name in openers]
        return Mixture(self._feeds, sources, openers, epoch_batches, **options)

    def may_read(self, source: str) -> bool:
        """Tells whether this process may open a source, for example to validate on it.

        Args:
            source: A name in `data.sources`.

        Returns:
            Whether the source's `residency` allows it. True outside a run.

        Example:
            ```python
            held_out = open_notes("test") if run.may_read("notes") else []
            ```
        """
        for each in self._settings.sources:
            if each.name == source:
                return self._permits(each)
        if self.site and not self._rehearsal:
            raise ValueError(f"run.may_read: data.sources of the spec has no '{source}'.")
        return not self.site

    def _permits(self, source: DataSource) -> bool:
        return source.permits(self.site)

    def _check_no_sources(self, call: str) -> None:
        if self._settings.sources or self._mixture is not None:
            raise SourceError(f"{call} would ignore the residency and the shares of data.sources. "
                              "Train with run.sources(...), and evaluate with a DataLoader.")

    def _check_sources(self) -> None:
        if self._settings.sources and self._mixture is None:
            raise SourceError("the spec has data.sources, but the script has not called "
                              "run.sources(...) before its loop. See docs/manual/data.md.")
        if self._egress:
            self._egress.check_state(self.state)

    # ---- the loop ----
    def epochs(self, count: int) -> Iterator[int]:
        """Loops as `range(count)`, but a restart goes on in its epoch, at the next batch.

        Args:
            count: All epochs, including those before a restart.

        Returns:
            The numbers of the epochs that are left. Each has one loop over the run's batches.

        Example:
            ```python
            for epoch in run.epochs(3):
                for batch in loader:
                    train(batch)
            ```
        """
        check_agrees("epochs", self._settings.epochs, count, f"trains {count} epochs")
        check_agrees("steps", self._settings.steps, None, "counts epochs")
        self._parts.start.expect_epochs(count)
        return self._epochs(count)

    def _epochs(self, count: int | None) -> Iterator[int]:
        for epoch in self._loop(EPOCHS, count):
            self._feeds.new_epoch()
            yield epoch
            if self._parts.position.goal:
                raise RuntimeError(f"after a restart, epoch {epoch} did not read its batches.")
            self._feeds.epoch_ends()

    def steps(self, count: int | None = None) -> Iterator[int]:
        """Loops as `range(count)`, but a restart goes on with its step.

        Args:
            count: All steps, including those before a restart. None: until the script breaks.

        Yields:
            The numbers of the steps that are left. Each step must call `average`.

        Example:
            ```python
            batches = iter(loader)
            for step in run.steps(1000):
                train(next(batches))
            ```
        """
        check_agrees("steps", self._settings.steps, count, f"trains {count} steps")
        check_agrees("epochs", self._settings.epochs, None, "counts steps")
        for index in self._loop(STEPS, count):
            self._begin_step()
            yield index
            self._check_averaged()

    def begin_step(self) -> None:
        """Begins a step of a framework that has its own loop. Call it before the first batch.

        The first call after a restart restores the state. The framework must then go on from
        `step`, by counters that are part of the state.

        Example:
            ```python
            run.begin_step()
            train(next(batches))
            ```
        """
        position = self._parts.position
        if position.kind == MANUAL:
            self._check_averaged()
        else:
            self._check_sources()
            for key in ("steps", "epochs"):
                check_agrees(key, getattr(self._settings, key), None, "has a framework's loop")
            if self._agreement:
                self._agreement.loop_begins(leads=self._site.rank == 0 and self._parts.group.leads)
            if self._forgotten:
                self._forgotten.loop_begins()
            self._end_watches()
            if not position.loop:
                self._rates.name_schedules()
            position.enter(MANUAL, None)
            position.begin(0)
        self._begin_step()

    def _begin_step(self) -> None:
        self._parts.start.arrive()
        self._steps.boundary()

    def _check_averaged(self) -> None:
        if not self._progress.averaged:
            raise RuntimeError(f"step {self.step + 1} ended without run.average(). Each step needs "
                               "it after its last backward(), on all ranks.")

    def _loop(self, kind: str, count: int | None) -> Iterator[int]:
        indices, rehearsal = self._indices(kind, count), self._rehearsal
        if self._trace:
            indices = self._trace.loop(indices, kind, count)
        return rehearsal.watch(indices) if rehearsal else indices

    def _indices(self, kind: str, count: int | None) -> Iterator[int]:
        self._check_joined()
        self._end_watches()
        if not self._parts.position.loop:
            self._rates.name_schedules()
        self._rates.loop_begins()
        self._check_sources()
        if count != 0 and not self.resumed:
            late_export.check(self)
        steps, position = self._steps, self._parts.position
        steps.end_step()
        self._parts.metrics.samples.defer_unused()
        self._feeds.drop_epoch_loaders()
        self._schedules.loop_begins()
        if not self.resumed:
            batch = self._parts.comm.global_batch()
            check_agrees("batch", self._settings.batch, batch,
                         f"has {batch} samples in a batch of all ranks"
                         if self._parts.loaders else "makes its own batches")
        if self._agreement:
            self._agreement.loop_begins(leads=self._site.rank == 0 and self._parts.group.leads)
        at = position.enter(kind, count, self.step)
        if at is None:
            self._progress.skip_to(position.first_steps[position.loop])
            if self.step:
                self._skipped = SkippedLoop(each for each in self._parts.weights.parameters.values()
                                            if each.requires_grad)
            return
        loop = position.loop
        if loop == 2 and self._link and not position.goal:
            self._parts.notices.tell("several_loops", (
                "the script has several loops. After a restart in a later one, the code between "
                "them runs with the first weights. Save no model there, and name in state= what "
                "that code takes from the trained model."))
        if self._forgotten:
            self._forgotten.loop_begins()
        self._parts.start.loop_begins(count, at)
        for index in itertools.count(at) if count is None else range(at, count):
            if position.loop != loop:
                raise RuntimeError("run.epochs() and run.steps() cannot be nested. Use only one.")
            steps.end_step()
            position.begin(index)
            if kind == STEPS and index == at and count is not None:
                self._parts.notices.expect(self.step + count - at)
            try:
                yield index
            except GeneratorExit:
                if position.loop == loop and not self._left:
                    position.end(index + (kind == EPOCHS or self._progress.averaged), broke=True)
                raise
            self._feeds.drop_epoch_loaders()
        steps.end_loop()
        position.end(max(at, count or 0))
        if self._forgotten:
            self._forgotten.loop_ends()
        if self._site_only:
            self._site_only.loop_ends()

    def average(self, only: Parameters | None = None, *, loss: Number | None = None,
                count: Number | None = None) -> None:
        """Replaces each `.grad` by its mean over the ranks of all sites.

        With local steps, the mean spans this site only. Call it before any clipping.

        Args:
            only: A module, an optimizer or parameters. All other gradients stay as they are.
            loss: This rank's loss, for the terminal and the reports.
            count: For a loss that is a sum, the number of its terms, such as tokens. The sum of the
                ranks' gradients is then divided by the sum of their counts.

        Example:
            ```python
            loss.backward()
            run.average(loss=loss)
            optimizer.step()
            ```
        """
        self._check_joined()
        position = self._parts.position
        if not self._progress.begun or (position.kind is None and not position.broke):
            raise RuntimeError(
                "run.average() is outside a step. Loop with `for step in run.steps(N)`, or with "
                "`for epoch in run.epochs(N)` around `for batch in loader`, where the loader is "
                "run.loader(...) or run.batches(...).")
        if isinstance(only, torch.nn.Module):
            only = only.parameters()
        elif isinstance(only, torch.optim.Optimizer):
            only = [p for group in only.param_groups for p in group["params"]]
        amount = None if count is None else _number(count)
        self._logged_loss.averages(has_loss=loss is not None)
        if loss is not None:
            self._parts.metrics.add_loss(loss, 1.0 if amount is None else amount)
            self._parts.metrics.counted = amount is not None
        if self._link:
            self._link.progress()
        if self._evaluations:
            self._evaluations.note_step()
        if self._first_step:
            first_step, self._first_step = self._first_step, None
            first_step.check()
        if self._reads:
            self._reads.before_average()
        self._feeds.check_average()
        if self._mixture is not None:
            self._mixture.check_used()
        look = functools.partial(self._rehearsal.averages, loss) if self._rehearsal else None
        self._parts.weights.average(only, amount, look)
        self._progress.note_average(self._present_epoch())
        self._parts.metrics.samples.note_used()
        self._schedules.averaged()
        if self._trace:
            self._trace.averaged()
        if self._rehearsal:
            self._rehearsal.averaged()

    def _present_epoch(self) -> int:
        position, loaders = self._parts.position, self._parts.loaders
        if position.kind == EPOCHS:
            return position.at
        return loaders[0].epoch if loaders else self._progress.epoch

    # ---- values ----
    def gather(self, value: object) -> list[Any]:
        """Collects a value from the ranks of all sites.

        Args:
            value: It must be small, and fit into JSON.

        Returns:
            On each rank, all values in the order of `rank`. Tuples have become lists.

        Example:
            ```python
            run.gather(10 * run.rank)       # [0, 10] on both of two ranks
            ```
        """
        if self._egress and not self._parts.position.goal:
            self._egress.check_texts("run.gather", value)
        return self._gather(value)

    def _gather(self, value: object) -> list[Any]:
        self._check_joined()
        position = self._parts.position
        if position.goal:
            return list(position.recall())
        result = self._parts.comm.exchange("gather", fields={"value": value})
        return list(position.note([each.get("value") for each in result.readers.values()]))

    @overload
    def mean(self, value: torch.Tensor, weight: Number = 1.0) -> torch.Tensor: ...
    @overload
    def mean(self, value: float, weight: Number = 1.0) -> float: ...
    @overload
    def mean(self, value: Sequence[Number], weight: Number = 1.0) -> list[float]: ...
    def mean(self, value: Number | Sequence[Number], weight: Number = 1.0) -> Number | list[float]:
        """Averages a value over the ranks of all sites, for decisions that all must make alike.

        Args:
            value: A number, a list of numbers, or a small tensor.
            weight: The number of samples behind this rank's value, if the ranks differ in that.

        Returns:
            The same float, list or tensor on each rank. A tensor of integers becomes float64.

        Example:
            ```python
            run.mean(run.rank)      # 0.5 on both of two ranks
            schedule.step(run.mean(test_loss, weight=len(my_samples)))
            ```
        """
        own = torch.as_tensor(value, dtype=torch.float64).detach().cpu()
        pairs = [pair for pair in self.gather([own.tolist(), _number(weight)]) if pair[1]]
        total = sum((own.new_tensor(each) * share for each, share in pairs), torch.zeros_like(own))
        mean = total / sum(share for _, share in pairs)
        if not isinstance(value, torch.Tensor):
            return mean.tolist()
        return mean.to(value.device, value.dtype if value.is_floating_point() else torch.float64)

    def log(self, **values: Number) -> None:
        """Records numbers in `metrics.jsonl`, for TensorBoard and on the run page.

        Args:
            **values: Numbers by name. Each is averaged over the ranks that give it. In a step,
                `loss` is the training loss, or `logged_loss` if `average` gets a loss too.

        Example:
            ```python
            run.log(accuracy=correct / total)
            ```
        """
        if self._parts.position.goal or self._left:
            if self._left and self._link:
                warnings.warn("run.log was called after run.leave(), when the run is over. Call it "
                              "before.", stacklevel=2)
            return
        if self._egress:
            self._egress.check_texts("run.log", list(values))
        for name, value in values.items():
            if name == "loss" and not self._progress.due:
                self._logged_loss.add(value)
            else:
                self._record("epoch_loss" if name == "loss" else name, value)

    def _record(self, name: str, value: Number) -> None:
        if self._link and self._agreement and math.isfinite(number := _number(value)):
            step = max(self.step - (self._progress.due and not self._progress.averaged), 0)
            self._agreement.metrics.record(
                name, functools.partial(self._link.value, value=number, step=step))

    # ---- the end ----
    def export(self, *, eval: Samples | None = None, metric: Callable[..., object] | None = None,
               inputs: Callable[..., object] | None = None, module: torch.nn.Module | None = None,
               tokenizer: PreTrainedTokenizerBase | None = None,
               loss: Callable[..., torch.Tensor] | None = None,
               student: torch.nn.Module | Callable[..., torch.nn.Module] | None = None) -> None:
        """Sets options for the export, which starts the script once more. Call it before the loop.

        Args:
            eval: A data set, or batches. The export measures the model on them, also for the gate.
            metric: Maps the output and the batch to a score for each sample. Higher is better.
            inputs: Maps a batch to the tuple or dict that the model is called with.
            module: Goes into the ONNX file instead of the model.
            tokenizer: Is saved beside a model of transformers.
            loss: Maps the output and the batch to the task's loss, for a recovery run.
            student: For `export.shrink.student`, a module or a function that makes one.

        Example:
            ```python
            run.export(eval=test_data, metric=lambda output, batch: output.argmax(1) == batch[1])
            ```
        """
        if self._progress.begun:
            raise RuntimeError("run.export(...) was called after the first step, but the export "
                               "runs the script only that far. Move it before the loop.")

    def leave(self) -> None:
        """Ends the run as completed, and saves the model as it is now. Call it after the loop.

        It does nothing while an exception is handled, so that a failed run does not complete.

        Example:
            ```python
            model.load_state_dict(best_weights)
            run.leave()
            ```
        """
        self._end_watches()
        handled = sys.exc_info()[0]
        if self._left or handled not in (None, StopIteration):
            # `finally: run.leave()` must not complete a run that has failed.
            self._end_call = "a run.leave() outside of `except` and `finally`"
            return
        goal = self._parts.position.goal
        if goal and not goal["final"]:
            raise RuntimeError(f"after a restart, the script reached run.leave() and not the loop "
                               f"of step {self.step + 1}. Name what decides that in state=.")
        self._parts.start.arrive()
        if self._site_only:
            self._site_only.loop_ends()
        if self._trace and self._as_in_run:
            self._trace.halt()
        if self._rehearsal:
            self._rehearsal.end()
        self._schedules.leave()
        if self._reads:
            self._reads.before_end()
        self._steps.leave()
        self._left = True
        if self._reads:
            self._reads.close()
        if self._evaluations:
            self._evaluations.close()
        self._parts.weights.close()
        self._site.close()
        if self._link:
            self._link.leave()
            self._reporter.remove()
            atexit.unregister(self._on_exit)

    def _check_joined(self) -> None:
        if self._left:
            raise RuntimeError("the run is over: run.leave() was called. Move it behind this line.")

    def _fail(self, text: str, code: int = JOB_FAILED) -> None:
        assert self._link
        if hasattr(self, "_parts"):     # the join itself may fail
            text = self._parts.notices.reworded(text)
        self._link.fail(f"worker {self.site}/{self._site.rank}: {text}", code)

    def _on_exit(self, pid: int) -> None:
        """The library's threads must end before the interpreter. A forked child has none."""
        if os.getpid() != pid or not self._link:
            return
        if not self._link.stopped:
            self._reporter.ended_early(f"the script ended in step {self.step + 1} without "
                                       f"{self._end_call}. Call it after the loop, on all ranks.")
        self._link.leave()


def _number(value: Number) -> float:
    return float(value.detach() if isinstance(value, torch.Tensor) else value)


def _check_stays_in_site(objects: Iterable[object]) -> None:
    for model in objects:
        for name, module in model.named_modules() if isinstance(model, torch.nn.Module) else ():
            if isinstance(module, torch.nn.SyncBatchNorm):
                raise ValueError(f"viaduct.join: '{name}' is a SyncBatchNorm, whose statistics "
                                 "would span one site only. Use BatchNorm or GroupNorm, or run the "
                                 "unchanged script with `parallel: torchrun`.")
