"""Averages, merges, compares and copies the gradients and weights of the sites."""
from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator

import torch

from ...common.local_steps.late_outer import LateOuter
from ...common.local_steps.outer import Outer
from ...common.local_steps.watch import norms
from ...common.settings import Settings
from ...common.tensors.local_shards import reshard
from ...errors import TrainingError
from ..mesh import transport_check
from ..state.capture import State
from . import duplicate_data
from .communicator import Communicator
from .duplicate_data import DuplicateCheck
from .equality import by_notes
from .equality.beginning import Beginning
from .equality.buffers import Buffers
from .exchange.group import Group, Result, Tensors
from .gradients.ddp import Handover
from .gradients.early_sums import EarlySums
from .gradients.grad_hooks import GradHooks
from .merges.companion_merge import Followers, Look
from .merges.health import Health, first_not_finite, is_void, read_norms
from .merges.merge_watch import MergeWatch
from .merges.writes import Writes
from .notes import ReaderFields, samples_of
from .sites import drift


class Weights:
    """Keeps a rank's gradients and weights in agreement with those of the other ranks.

    The methods are collective.
    """

    def __init__(self, settings: Settings, state: State, parameters: Tensors, *, group: Group,
                 comm: Communicator, hooks: GradHooks, buffers: Buffers, ddp: Handover,
                 duplicates: DuplicateCheck, beginning: Beginning, followers: Followers,
                 watch: MergeWatch | None, health: Health | None, writes: Writes,
                 statistics: Callable[[], Tensors], tell: Callable[[str, str], None]) -> None:
        self.health, self._writes = health, writes
        #: The running averages to check here. With local steps and rollbacks, `health` does that.
        self.statistics: Callable[[], Tensors] = (dict if health and settings.rolls_back
                                                  else statistics)
        self._tell, self._told_statistic = tell, False
        self._compared_norm = 0.0
        self.seeds: list[list[int | None]] = []     # by site and reader, before the first step
        self._overrules = settings.overrules
        self.before_step: Callable[[Iterable[str]], None] | None = None     # gets what will change
        self._beginning, self._followers, self._watch = beginning, followers, watch
        self._state, self._group, self._comm = state, group, comm
        self.parameters, self.hooks, self.buffers = parameters, hooks, buffers
        self._ddp, self._duplicates = ddp, duplicates
        self.outer = _outer_of(settings, parameters)
        site = group.site
        # Neither gradients nor buffers need to reach the host.
        self._stays_on_gpus = group.sums.on_gpus and bool(self.outer or not settings.across)
        self._early = (EarlySums(site, group.sums, parameters, ddp)
                       if self._stays_on_gpus and site.size == site.data_size > 1 else None)

    def imitate(self, settings: Settings) -> None:
        """Keeps the outer state that a run with these settings would keep.

        `viaduct plan` needs that outside a run.
        """
        self.outer = _outer_of(settings, self.parameters)

    def close(self) -> None:
        """Removes all hooks."""
        self.hooks.close()
        self._ddp.close()
        self._duplicates.close()
        if self._watch:
            self._watch.close()

    def begin(self, resumed: bool) -> None:
        """Sets up the weights, buffers and followers at the first boundary of a process."""
        if not resumed:
            self._group.site.check_stages()
            self._beginning.inside_site()
        self.buffers.remember()
        if self.outer:
            self._followers.begin(self.outer)

    def average(self, only: Iterable[torch.Tensor] | None, count: float | None,
                look: Callable[[], None] | None = None) -> None:
        """Replaces each .grad with its mean over the readers.

        With local steps, the mean is over this site only. look: only reads the rank's own
        gradients.
        """
        names = self.parameters if only is None else self.hooks.names_of(only)
        fields: ReaderFields = {"count": count}
        if self._early:
            fields["value"] = self._early.report(names)
        if look:
            look()
        gradients = {name: gradient for name in names
                     if (gradient := self.parameters[name].grad) is not None}
        if self._duplicates.is_open:
            first = self._duplicates.describe(gradients)
            self._duplicates.close()
            result = self._comm.exchange("first", fields={"first": first})
            duplicate_data.check({site: note.fields["first"]
                                  for site, note in result.sites.items()})
        if self._stays_on_gpus:
            result, means = self._average_on_gpus(fields, gradients)
        else:
            gives = self._group.leads or self.outer
            fields["buffers"], data = self.buffers.pack() if gives else ([], b"")
            result = self._comm.exchange("average", fields=fields, data=data, values=gradients,
                                         between_sites=self.outer is None)
            means = self._group.mean(result, gradients, result.divisor)
        for name, mean in means.items():
            if mean is not gradients.get(name):
                self.parameters[name].grad = mean
        self.hooks.averaged(means)
        self.take_buffers(result)
        if self.before_step:
            self.before_step(means)
        if self.outer:
            self.outer.track(means)

    def _average_on_gpus(self, fields: ReaderFields, gradients: Tensors) -> tuple[Result, Tensors]:
        """Averages the site's gradients on its GPUs.

        It only queues kernels, so the host does this while the backward pass still runs.
        """
        sums, readers = self._group.sums, self._group.site.data_size
        given, data = None, b""
        if readers > 1 and self.buffers.rank_0_has_all and sums.may_use(transport_check.broadcast):
            fields["buffers"], given = self.buffers.due()
        elif readers > 1:
            fields["buffers"], data = self.buffers.pack()
        result = self._comm.exchange("average", fields=fields, data=data, values=gradients,
                                     between_sites=self.outer is None)
        known = (self._early.agree([each["value"] for each in result.readers.values()])
                 if self._early else None)
        means = sums.average(gradients, readers / result.divisor, result.used, known)
        if given is not None:
            self.buffers.broadcast(result.sites[self._group.name].fields["buffers"], given,
                                   sums.device)
        return result, means

    def check_gradients(self) -> None:
        """Raises if a step since the last call has lost a change to its gradients."""
        if self._early:
            self._early.check()

    def merge(self, last: bool) -> None:
        """Ends a round of local steps, if it has any."""
        if not self.outer or not self.outer.steps:
            return
        reshard(self._group.site.model)
        look, fields = self.end_round(self.outer, last)
        changes = self.outer.changes(last)
        listed, data = self.buffers.pack(whole=True) if self._group.leads else ([], b"")
        result = self._comm.exchange("merge", fields={**fields, "buffers": listed},
                                     data=data, values=changes)
        changes.update(self.outer.no_changes(result.used))
        with self.merging(self.outer, look, result) as judged:
            self.outer.apply(self.mean_change(judged, changes), last)
            del changes
            self.take_buffers(judged)

    def mean_change(self, judged: Result, into: Tensors) -> Tensors:
        if is_void(judged):
            return {name: each.zero_() for name, each in into.items()}
        return self._group.mean(judged, into, judged.total_weight)

    def check_open_round(self, only_weights: bool = False) -> bool:
        """Mends a site whose own steps have gone wrong. Returns whether it drops this round."""
        if not (self.health and self.outer and self.outer.is_open):
            return False
        if self._watch:
            self._watch.end_step()
        self.health.check(self.outer, only_weights=only_weights)
        return self.health.has_fault

    def end_round(self, outer: Outer, last: bool = False) -> tuple[Look, ReaderFields]:
        """Checks a round before its change leaves the site.

        Returns the look at the followers, and the fields for the round's note.
        """
        self.check_gradients()
        if self._watch:
            self._watch.end_step()
        fields: ReaderFields = self.health.give(outer, last) if self.health else {}
        look = self._followers.look(outer)
        if self._watch:
            self._watch.end_round(look.wrapped)
        if self.health and "fault" in fields:   # weights that have not moved show no copies
            look = look._replace(copies=dict(self.health.copies))
        elif self.health and "grown" not in fields:
            self.health.copies = {name: weight for name, weight in look.copies.items()
                                  if name not in look.doubtful}
        return look, {**fields, "value": look.value}

    @contextlib.contextmanager
    def merging(self, outer: Outer, look: Look, told: Result) -> Iterator[Result]:
        """Yields the judged result for the outer step, and updates the followers after that step.

        Afterwards, the result's sum is gone.
        """
        result = self.health.judge(told) if self.health else told
        if self._watch:
            self._watch.before_merge(outer.common)
        self.buffers.spared = self._followers.spared(outer, look)
        with self._followers.moving(look.copies_of_all(result)):
            yield result
        self.buffers.spared = set()
        if self.health and is_void(result):
            self._comm.skipped += samples_of(each for each in told.readers.values()
                                             if "fault" not in each)
            self.health.mend_void(outer, result)
        if self._watch:
            self._watch.undoing.after_merge()
            self._watch.constraints.after_merge()
        if self.health:
            self.health.note_merged(outer)
        if any(value and value[0] for value in by_notes.values_of(result).values()):
            # Followers cross as they are now. A faulty site gets sound buffers only below.
            self.check_open_round(only_weights=True)
        self._followers.follow(outer, result)
        if result.faults:
            self._take_sound_buffers(result)

    def _take_sound_buffers(self, merge: Result) -> None:
        source = next((site for site in merge.sites if site not in merge.faults), None)
        if source is None or not self.buffers.names:
            return
        listed, data = self.buffers.pack(whole=True) if source == self._group.name else ([], b"")
        result = self._comm.exchange("compare", fields={"buffers": listed}, data=data)
        if source in result.sites:
            self.buffers.take(result.sites[source])

    def settle(self) -> None:
        """Makes the sites' averages of the weights agree too.

        Call it after a merge, where the script may evaluate.
        """
        if self.outer:
            self._followers.settle(self.outer)

    def drop_steps(self) -> None:
        """Drops the steps of the open round, which are another site's. It is not collective."""
        if self.outer:
            with self._followers.moving(self._followers.copies(self.outer.common)):
                self.outer.drop_steps()

    def take_buffers(self, result: Result) -> None:
        """Takes the first site's buffers from the result of an exchange."""
        if len(result.readers) > 1 and not (self.outer and result.faults):
            self.buffers.take(next(iter(result.sites.values())))

    def _check_statistics(self) -> None:
        """Names a spoiled running average. The run goes on, for the script may never use it."""
        if self._told_statistic:
            return
        averages = self.statistics()
        if name := max(self._group.site.share(
                lambda: first_not_finite(read_norms(norms(averages))[0], averages))):
            self._told_statistic = True
            self._tell("statistic_not_finite", (
                f"'{name}' is NaN or infinite, and checkpoints get that value. Evaluations may "
                "give NaN, or a weight may stop learning. To prevent that, go back to an earlier "
                "checkpoint, and set train.on_spike: rollback"))

    def sound_digest(self, step: int, tensors: Tensors | None = None) -> drift.Digest:
        """Returns the digest of the parameters, or of `tensors` in their place.

        Raises if they are not finite.
        """
        digest = self._state.digest(step == 0 or tensors is not None, tensors)
        trained = {name for name, parameter in self.parameters.items() if parameter.requires_grad}
        broken = drift.not_finite(digest, trained)
        if step and not (broken or self.health):
            self._check_statistics()
        if broken and step:     # a checkpoint of these would replace a good one
            advice = self._comm.nan_origin.text or (
                "Start a new run with a lower learning rate, or with gradient clipping")
            raise RuntimeError(f"after step {step}, '{broken}' is NaN or infinite. {advice}.")
        return digest

    def compare(self, step: int, last: bool) -> tuple[str, str] | None:
        """Compares the sites' weights, and gives all the same ones.

        Returns a notice of what differed, if that is news.
        """
        digest = self.sound_digest(step)
        if step and self.health:    # inside a round, a faulty site still waits for sound buffers
            self._check_statistics()
        if len(self._group.members) == 1:
            return None
        if self.outer and step:     # the others are followers
            digest = {name: digest[name] for name in digest if name in self.outer.common}
        fields: ReaderFields = {"first": digest, "votes": self.witness}
        if not step:
            fields["value"], fields["seed"] = self._beginning.rest(), torch.initial_seed()
        elif self.outer and last:
            fields["value"] = self._followers.look(self.outer, last=True).value
        elif not (self.outer or last):
            fields["settings"] = self._optimizer_settings()
        result = self._comm.exchange("last" if last else "compare", fields=fields)
        digests = {site: note.fields["first"] for site, note in result.sites.items()}
        self.seeds = [[each.get("seed") for each in note.fields["readers"]]
                      for note in result.sites.values() if not step]
        taken = () if step else self._beginning.take_rest(result, self._group.name, self._comm)
        names = [name for name in drift.differing(digests) if name not in taken]
        sources, is_fault = {next(iter(digests)): names}, False
        told = {site: note.fields["readers"][0] for site, note in result.sites.items()}
        # Sites with their own batches size their schedules apart, and take the first one's rates.
        if names and not any("rates" in each for each in told.values()) and (
                text := drift.other_settings({site: each.get("settings") or ()
                                              for site, each in told.items()}, step)):
            self._tell("rates_differ", text)
        # At the start and the end, the script's first rank alone may have loaded weights.
        if names and step and not last:
            sources, is_fault = self._vote(result, digests, step)
        for source, some in sources.items():
            if some:
                self._copy(some, source)
        if self.outer and not step and (names or taken):
            self._followers.begin(self.outer, anew=True)
        if self.outer and step and last:
            self._followers.follow(self.outer, result, last=True)
        source, some = next(iter(sources.items()))
        self.restore_witness(drift.Witness(0, drift.norm_of(digests[source]) if step else 0.0))
        if not (names and step):
            return None
        return ("site_outvoted" if is_fault else "weights_drifted",
                drift.describe({source: digests[source], **digests}, some))

    def _optimizer_settings(self) -> drift.Settings | None:
        """Of all stages, so that they do not depend on how a site divides the model."""
        site = self._group.site
        mine = sorted(set(drift.settings_of(
            group for each in self._state.optimizers() for group in each.param_groups)))
        found = sorted({(key, value) for some in site.share(lambda: mine) for key, value in some})
        return None if site.rank else found

    @property
    def witness(self) -> drift.Witness:
        return drift.Witness(self._writes.count, self._compared_norm)

    def restore_witness(self, witness: drift.Witness) -> None:
        self._writes.restart(witness.writes)
        self._compared_norm = witness.norm

    def _vote(self, result: Result, digests: dict[str, drift.Digest],
              step: int) -> tuple[dict[str, list[str]], bool]:
        """Returns the parameters that all take from each site, and whether some site was faulty.

        The script may load weights on its first rank alone, so only a fault outvotes that site.
        """
        witnesses = {site: drift.Witness(*result.readers[f"{site}/0"]["votes"]) for site in digests}
        (first, *others), names = digests, drift.differing(digests)
        if not self._overrules:
            return {first: names}, drift.has_outvoted(digests, first)
        sources = drift.sources(digests, self._untrained(digests[self._group.name]))
        source = next(iter(sources), None)
        if source == first:
            return sources, drift.has_outvoted(digests, first)
        if all(witnesses[first].writes > witnesses[site].writes for site in others):
            return {first: names}, False
        exploded = drift.exploded(digests, witnesses)
        if exploded and (source is None or source in exploded):
            return {next(site for site in digests if site not in exploded): names}, True
        if source is None:
            raise TrainingError(drift.no_majority(digests, step))
        return sources, drift.has_outvoted(digests, source)

    def _untrained(self, digest: drift.Digest) -> set[str]:
        """Returns the parameters that no optimizer of any site has.

        With local steps, the digest has none.
        """
        if self.outer:
            return set()
        site = self._group.site
        held = {id(weight) for each in self._state.optimizers()
                for group in getattr(each, "param_groups", ()) for weight in group["params"]}
        own = [name for name, each in self.parameters.items() if id(each) in held]
        others = sorted(set(digest).difference(*site.share(lambda: own)))
        result = self._comm.exchange("compare", fields={} if site.rank else {"value": others})
        return set.intersection(*(set(each or ()) for each in by_notes.values_of(result).values()))

    @torch.no_grad()
    def _copy(self, names: list[str], source: str) -> None:
        held = {name: self.parameters[name] for name in names if name in self.parameters}
        for name, parameter in held.items():
            if not (parameter.is_floating_point() or parameter.is_complex()):
                raise RuntimeError(f"'{name}' differs between the sites, and its type "
                                   f"{parameter.dtype} cannot be sent. Load the same weights at "
                                   "each site.")
        result = self._comm.exchange("copy", values=held if source == self._group.name else {})
        if source in result.sites:       # else the next comparison finds another source
            with self._followers.moving(self._followers.copies(held)):
                self._group.mean(result, held, 1)
            if self.outer:
                self.outer.adopt(held)
            if self.outer and self.health:
                self.health.note_merged(self.outer)


def _outer_of(settings: Settings, parameters: Tensors) -> Outer | None:
    if settings.overlap or settings.density or settings.quorum or settings.ends_in_mean:
        return LateOuter(settings, parameters)
    return Outer(settings.local, parameters) if settings.local else None
