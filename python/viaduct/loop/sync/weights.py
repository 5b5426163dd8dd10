"""What the sites do to their gradients and weights together: average, merge, compare, copy."""
from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Callable

import torch

from ..mesh import models
from ..settings import Settings
from ..state.capture import State
from . import drift, duplicate_data
from .buffers import Buffers
from .ddp import Handover
from .duplicate_data import Twins
from .grad_hooks import Watch
from .group import Heard, Team, Tensors
from .late_outer import LateOuter
from .outer import Outer

# kind, what the reader says, data, values; True: between the sites
Exchange = Callable[[str, dict[str, Any], bytes, Tensors, bool], Heard]


class Weights:
    """All methods are collective."""

    def __init__(self, settings: Settings, team: Team, state: State, share_buffers: bool,
                 modules: list[torch.nn.Module], exchange: Exchange) -> None:
        self._team, self._state, self._exchange = team, state, exchange
        self.parameters = state.parameters()
        self.watch = Watch(state, self.parameters)
        self.buffers = Buffers(team.site, state.buffers if share_buffers else dict)
        self.outer = Outer(settings.local, self.parameters) if settings.local else None
        if settings.overlap or settings.density:
            self.outer = LateOuter(settings, self.parameters)
        self._ddp = Handover(modules)
        self.twins: Twins | None = Twins(team.site.model) if team.across else None

    def close(self) -> None:
        """Removes all hooks."""
        self.watch.close()
        self._ddp.close()
        self.trust_samples()

    def trust_samples(self) -> None:
        """The sites are known to have different ones."""
        if self.twins:
            self.twins.close()
        self.twins = None

    def average(self, only: Iterable[torch.Tensor] | None, count: float | None) -> None:
        """With local steps, over this site only."""
        names = self.parameters if only is None else self.watch.names_of(only)
        gradients = {name: gradient for name in names
                     if (gradient := self.parameters[name].grad) is not None}
        if self.twins:
            first = self.twins.describe(gradients)
            self.trust_samples()
            heard = self._exchange("first", {"first": first}, b"", {}, True)
            duplicate_data.check({site: note.fields["first"] for site, note in heard.sites.items()})
        listed, data = self.buffers.pack() if self._team.leads or self.outer else ([], b"")
        heard = self._exchange("average", {"count": count, "buffers": listed}, data, gradients,
                               self.outer is None)
        means = self._team.mean(heard, gradients, _divisor(heard))
        for name, mean in means.items():
            if mean is not gradients.get(name):
                self.parameters[name].grad = mean
        self.watch.averaged(means)
        self.take_buffers(heard)
        if self.outer:
            self.outer.track(means)

    def merge(self, last: bool) -> None:
        """Ends a round of local steps."""
        assert self.outer
        models.reshard(self._team.site.model)
        changes = self.outer.changes()
        listed, data = self.buffers.pack(whole=True) if self._team.leads else ([], b"")
        heard = self._exchange("merge", {"buffers": listed}, data, changes, True)
        self.outer.apply(self._team.mean(heard, changes, heard.total_weight), last)
        self.take_buffers(heard)

    def take_buffers(self, heard: Heard) -> None:
        """Those of the first site."""
        if len(heard.readers) > 1:
            self.buffers.take(next(iter(heard.sites.values())))

    def sound_digest(self, step: int, tensors: Tensors | None = None) -> drift.Digest:
        """Of the parameters, or of `tensors` in their place. Raises if they are not finite."""
        digest = self._state.digest(step == 0 or tensors is not None, tensors)
        trained = {name for name, parameter in self.parameters.items() if parameter.requires_grad}
        broken = drift.not_finite(digest, trained)
        if broken and step:     # a checkpoint of these would replace a good one
            raise RuntimeError(f"after step {step}, '{broken}' is NaN or infinite. Start a new run "
                               "with a lower learning rate, or with gradient clipping.")
        return digest

    def compare(self, step: int, last: bool) -> str:
        """All sites get the first one's weights. Returns what differed, if that is news."""
        digest = self.sound_digest(step)
        if len(self._team.members) == 1:
            return ""
        if self.outer and step:     # an average of the weights, say, follows its own site
            digest = {name: digest[name] for name in digest if name in self.outer.common}
        heard = self._exchange("last" if last else "compare", {"first": digest}, b"", {}, True)
        digests = {site: note.fields["first"] for site, note in heard.sites.items()}
        names = drift.differing(digests)
        if names:
            self._copy(names, next(iter(digests)))
        return drift.describe(digests, names) if names and step else ""

    @torch.no_grad()
    def _copy(self, names: list[str], source: str) -> None:
        held = {name: self.parameters[name] for name in names if name in self.parameters}
        for name, parameter in held.items():
            if not (parameter.is_floating_point() or parameter.is_complex()):
                raise RuntimeError(f"'{name}' differs between the sites, and its type "
                                   f"{parameter.dtype} cannot be sent. Load the same weights at "
                                   "each site.")
        heard = self._exchange("copy", {}, b"", held if source == self._team.name else {}, True)
        if source in heard.sites:       # else the next comparison finds another source
            self._team.mean(heard, held, 1)
            if self.outer:
                self.outer.adopt(held)


def _divisor(heard: Heard) -> float:
    counts = [said.get("count") for said in heard.readers.values()]
    if all(count is None for count in counts):
        return heard.total_weight
    if any(count is None or not count >= 0 for count in counts):
        raise ValueError("run.average: all ranks must give count=, a number from 0, or none may; "
                         f"they gave {counts}.")
    return sum(heard.weight(who) * (count or 0) for who, count in zip(heard.readers, counts)) or 1.0
