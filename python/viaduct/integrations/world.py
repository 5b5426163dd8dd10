"""The ranks of all sites as a framework sees them: their number, and collectives over them."""
from __future__ import annotations

import contextlib
import functools
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist

from .. import Run, join, rank
from ..adapter import Hooks, launch
from .adapt import OR_TORCHRUN, naming_torchrun
from .first_site import FirstSite
from .torch_objects import all_to, bytes_of, tensor_of

TRAINER_WORDS = {"in state=": "in a callback's attribute or state_dict()"}


def site_of(rank: str) -> str:
    """rank: one of Hooks.ranks."""
    return rank.rpartition("/")[0]


class SiteLost(RuntimeError):
    """In World.watched(): a gather lacks the ranks of a site."""


class World:
    """Before the join it has the ranks of the spec. After the run it is this site."""

    def __init__(self) -> None:
        started = launch()
        self.site_rank = int(os.environ.get("RANK", "0"))
        self.site_size = int(os.environ.get("WORLD_SIZE", "1"))
        self.planned_size = max(sum(started.ranks.values()), 1)
        self.local_steps, self.has_sources = started.local_steps, bool(started.sources)
        self._planned_rank = rank()
        self.in_site = False        # collectives stay inside the site
        self._is_own_job = self._alike = False
        self.in_pass = False        # from the first training batch of a pass to its end
        self.left = False
        self.in_phase = bool(started.phase)       # for an export or a plan
        self.repeats = True         # a restart makes the gathers before its step again
        self._run: Run | None = None
        self.hooks: Hooks           # after the join
        self.first_site: FirstSite | None = None
        self._watched = False
        self._heard: tuple[object, list[str]] = None, []

    @naming_torchrun()
    def join(self, model: torch.nn.Module, state: Mapping[str, object], *,
             broadcast_buffers: bool, end_call: str | None = None,
             words: Mapping[str, str] = TRAINER_WORDS) -> None:
        self._run = join(model, state=state, broadcast_buffers=broadcast_buffers)
        self.hooks = Hooks(self._run, end_call=end_call, words=words)

    @naming_torchrun()
    def leave(self) -> None:
        if self.first_site:
            self._find_first()
        self.run.leave()
        self.left = True

    @property
    def joined(self) -> bool:
        return self._run is not None

    @property
    def run(self) -> Run:
        assert self._run
        return self._run

    @property
    def reader(self) -> str:
        return self.hooks.ranks[self.run.rank]

    @property
    def spans_sites(self) -> bool:
        return self.joined and not self.in_site and not self.left

    @property
    def readers(self) -> Sequence[str]:
        """A gather notices a lost site before the next average regroups the run."""
        readers = self.hooks.ranks
        return self._heard[1] if self._heard[0] is readers else readers

    def new_batch(self) -> None:
        """A boundary may have taken a lost site back, and a restart there knows of no loss."""
        self._heard, self.in_pass = (None, []), True
        if self.first_site:
            self._find_first()

    @property
    def size(self) -> int:
        if self.in_site or self.left:
            return self.site_size
        return len(self.readers) if self.joined else self.planned_size

    @property
    def rank(self) -> int:
        if self.in_site or self.left:
            return self.site_rank
        return self.readers.index(self.reader) if self.joined else self._planned_rank

    @property
    def in_first_site(self) -> bool:
        """Also after the run."""
        return self._find_first()

    def _find_first(self) -> bool:
        """Tells whether this is the first site. One that has just become it may start again."""
        is_first = (site_of(self.readers[0]) == site_of(self.reader) if self.joined
                    else self._planned_rank == self.site_rank)
        return self.first_site.answer(is_first) if self.first_site and not self.left else is_first

    @property
    def writes(self) -> bool:
        """The first site does, as the first machine does under torchrun."""
        return self.in_first_site and not self.in_phase

    @property
    def is_first(self) -> bool:
        """True for one rank of all sites."""
        return self.in_first_site and self.site_rank == 0

    @contextlib.contextmanager
    def inside_site(self, inside: bool = True) -> Iterator[None]:
        before, self.in_site = self.in_site, inside
        try:
            yield
        finally:
            self.in_site = before

    @property
    def is_main(self) -> bool:
        return self.site_rank == 0 if self._is_own_job else self.is_first

    @contextlib.contextmanager
    def as_own_job(self) -> Iterator[None]:
        """For code that takes the main process to be rank 0 of torch.distributed."""
        before, self._is_own_job = self._is_own_job, True
        try:
            with self.inside_site():
                yield
        finally:
            self._is_own_job = before

    @contextlib.contextmanager
    def gathering_alike(self) -> Iterator[None]:
        """For code whose tensors surely have one shape, type and kind of device on all ranks."""
        before, self._alike = self._alike, True
        try:
            yield
        finally:
            self._alike = before

    @contextlib.contextmanager
    def watched(self) -> Iterator[None]:
        """For work that was divided among the ranks, and must be done again if some go."""
        before, self._watched = self._watched, True
        try:
            yield
        finally:
            self._watched = before

    # ---- collectives ----
    @naming_torchrun()
    def gather(self, data: bytes) -> list[bytes]:
        """Each rank's bytes, in the order of `rank`."""
        if not self.spans_sites:
            return self._gather_in_site(data)
        if self.repeats:
            return self.hooks.gather_recorded(data) or self.exchange(data)
        if self.hooks.restoring:        # the restore will replace what follows from it
            return [data] * self.size
        return self.exchange(data)

    def of_first_in_site(self, decision: bool) -> bool:
        """Collective in the site."""
        return self.hooks.gather_in_site(bytes([decision]))[0] == b"\1"

    def _gather_in_site(self, data: bytes) -> list[bytes]:
        if self.site_size == 1:
            return [data]
        if self.joined and not self.left:
            return self.hooks.gather_in_site(data)
        served = _served_devices()
        device = "cpu" if "cpu" in served else served[0]
        sizes = torch.cat(self._all_gather(torch.tensor([len(data)], device=device))).tolist()
        padded = torch.frombuffer(bytearray(data.ljust(max(sizes) + 1)), dtype=torch.uint8)
        return [bytes_of(part[:size])
                for part, size in zip(self._all_gather(padded.to(device)), sizes)]

    def _all_gather(self, mine: torch.Tensor) -> list[torch.Tensor]:
        """In the script's own group."""
        if self.site_size == 1:
            return [mine]
        parts = [torch.empty_like(mine) for _ in range(self.site_size)]
        dist.all_gather(parts, mine)
        return parts

    def _stays_on_device(self, tensor: torch.Tensor) -> bool:
        """A count or a loss that no other site needs. All ranks must answer alike."""
        if tensor.dim() or tensor.is_cpu or not self.in_pass or self.in_phase:
            return False
        if self.spans_sites and len(self.hooks.ranks) > self.site_size:
            return False
        return self.site_size == 1 or (self._alike and tensor.device.type in _served_devices())

    def exchange(self, data: bytes) -> list[bytes]:
        """gather(), where a restart does not come through on the way to its step."""
        expected = list(self.readers)
        parts = self.hooks.gather(data)
        self._heard = self.hooks.ranks, list(parts)
        if self.readers != expected:
            if self._watched:
                raise SiteLost
            self.hooks.notice("gather_incomplete", "A site has gone, so a gather or reduce lacks "
                              "its part. An evaluation that was under way misses some samples.")
        return list(parts.values())

    def gather_values(self, value: object) -> list[Any]:
        """Of numbers, strings, lists and dicts. Arrays and tensors become lists."""
        return [json.loads(each) for each in self.gather(to_json(value).encode())]

    def gather_tensors(self, tensor: torch.Tensor) -> list[torch.Tensor]:
        """Their shapes may differ."""
        if self._stays_on_device(tensor):
            return [each[0] for each in self._all_gather(tensor.detach().reshape(1))]
        head = json.dumps([str(tensor.dtype), tensor.shape]).encode()
        found = []
        for each in self.gather(head + b"\n" + bytes_of(tensor)):
            text, _, data = each.partition(b"\n")
            dtype, shape = json.loads(text)
            if dtype != str(tensor.dtype):
                raise ValueError(f"one rank gathers a tensor of {dtype} and another one of "
                                 f"{tensor.dtype}. Use the same type on all ranks.")
            found.append(tensor_of(data, tensor.dtype).reshape(shape))
        return all_to(found, tensor.device)

    def mean(self, number: torch.Tensor) -> torch.Tensor:
        """Over the ranks, with the weights that their gradients have."""
        return self.mean_of(torch.stack(self.gather_tensors(number)))

    def mean_of(self, numbers: torch.Tensor) -> torch.Tensor:
        """The same of numbers that were just gathered."""
        if not (self.has_sources and self.spans_sites):
            return numbers.mean()
        weights = numbers.new_tensor([self.hooks.weight(reader) for reader in self.readers])
        return (numbers * weights).sum() / weights.sum()


def _served_devices() -> list[str]:
    """get_backend() is "undefined" for a group that was made without the name of a backend."""
    return [pair.partition(":")[0] for pair in dist.get_backend_config().split(",")]


def to_json(value: object) -> str:
    def plain(item: object) -> Any:
        if not hasattr(item, "tolist"):
            raise TypeError(f"a {type(item).__name__} cannot go to other sites or into a seal, "
                            "because Viaduct uses no pickle. Use numbers, strings, lists, dicts."
                            + OR_TORCHRUN)
        return item.tolist()

    return json.dumps(value, default=plain)


@functools.cache
def world() -> World:
    """Of this process, which must be in a run."""
    return World()
