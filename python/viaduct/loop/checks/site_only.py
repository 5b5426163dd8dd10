"""Names the places where a script counts or reaches one site, and would reach all under torchrun.

The patches lie below PyTorch's public functions. So they also see `from torch.distributed import
all_reduce`, and torch.compile still knows those functions. They change no result.
"""
from __future__ import annotations

import functools
import linecache
import os
import re
import sys
from collections.abc import Callable, Sequence
from types import CodeType, FrameType
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_flatten

from ... import patches
from ...consistency import facts
from .. import planned
from . import callers, rank_uses, site_rank, site_size
from .rehearsal_values import script_frames

if TYPE_CHECKING:
    from ...common.native.link import Link
    from ..sync.exchange.group import Group

PLACES_SHOWN, NOTICES_MAX = 3, 5
CALLERS_SEARCHED = 2        # the function with the collective, or its helper is_distributed()
OF_ACCELERATE = {"gather": "gather", "gather_object": "gather_object", "broadcast": "broadcast",
                 "broadcast_object_list": "broadcast_object_list",
                 "_reduce_across_processes": "reduce"}      # public names, by the inner function
RANK_OF_RUN = re.compile(r"run\.rank|viaduct\.rank\(|\.process_index|\.global_rank")
SIZE_OF_STATE = re.compile(r"(accelerator\.state|distributed_state|State\(\))\.num_processes")
COMBINES = re.compile(r"all_?reduce|all_?gather|reduce_scatter")
SPREADS = re.compile(r"all_?gather|reduce_scatter")     # an all-reduce may only serve a log
WAY_OUT = "or run the unchanged script with `parallel: torchrun`"
Tell = Callable[[str, str], None]
Seeds = Sequence[Sequence[Any]]     # by site and reader


class Watch:
    """Collects places, and tells them at the next boundary."""

    def __init__(self) -> None:
        self._data_ranks: Sequence[int] = ()        # of the site's ranks, while the loop runs
        self._seen: set[tuple[CodeType, int]] = set()
        self._sizes, self._ranks = site_size.watch(), site_rank.watch()
        self._has_looped = False
        self._collectives: dict[str, str] = {}      # their names by place
        self._in_model: set[str] = set()            # places of those that enter the gradient
        self.judges_model = False                   # only in a first step, where a stop is cheap
        self._seeded_at: set[str] = set()           # the callers of the last torch.manual_seed
        self._told: set[str] = set()
        self._notices = 0

    def boundary(self, data_ranks: Sequence[int], tell: Tell, seeds: Seeds = ()) -> None:
        """data_ranks: empty when the loop is over."""
        self._data_ranks = data_ranks
        if not self._has_looped:
            self._has_looped = True
            self._sizes.places += _sizes_of_state()
            if ranks := self._ranks.end():
                tell("rank_counts_site", (
                    f"each site has a rank 0 for {_listed(ranks)}, because no trainer is adapted "
                    f"yet. If only one site must run that code, use viaduct.rank(), {WAY_OUT}"))
            ranks = _choices_by_rank()
            if rank_uses.share_seed(seeds) and (sure := self._seeded_at.intersection(ranks)):
                tell("seeds_repeat", (
                    f"the seed at {min(sure)} follows from RANK or get_rank(), which begin at 0 at "
                    "each site. So the sites draw the same random numbers. Use viaduct.rank(), "
                    f"{WAY_OUT}"))
            elif ranks:
                tell("rank_counts_site", (
                    f"RANK and get_rank() begin at 0 at each site, so the sites choose the same "
                    f"random numbers or data at {_listed(ranks)}. Use viaduct.rank(), {WAY_OUT}"))
            elif rank_uses.repeats_seeds(seeds):
                tell("rank_counts_site", (
                    "the ranks of a site have different seeds, but another site repeats them, and "
                    f"draws the same random numbers. Seed by viaduct.rank(), {WAY_OUT}"))
        sizes, self._sizes.places = self._sizes.places, []
        found, self._collectives = self._collectives, {}
        if in_model := [f"{name} at {place}" for place, name in found.items()
                        if place in self._in_model and place not in self._told]:
            self._told.update(self._in_model)
            tell("loss_spans_site", (
                f"the model or its loss combines the ranks of one site only: {_listed(in_model)}. "
                "So the gradients differ from those of one large job. Run the unchanged script "
                "with `parallel: torchrun`"))
        calls = [f"{name} at {place}" for place, name in found.items() if place not in self._told]
        self._told.update(found)
        if calls and self._notices < NOTICES_MAX:
            self._notices += 1
            tell("collective_spans_site", (
                f"the script's own collective spans one site, not all ranks: {_listed(calls)}. Use "
                f"run.mean or run.gather, {WAY_OUT}"))
        # A script that asks for the run's size knows the difference.
        if sizes and "world_size" not in planned.asked and self._notices < NOTICES_MAX:
            self._notices += 1
            tell("size_counts_site", (
                f"the world size at {_listed(sizes)} counts one site. If a batch, a rate or a "
                f"length follows from it, use viaduct.world_size(), {WAY_OUT}"))

    def note_seeding(self) -> None:
        if not self._has_looped:
            self._seeded_at = {f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
                               for frame in script_frames()}

    def _note(self, frame: FrameType, name: str, enters_gradient: bool) -> None:
        self._collectives.setdefault(_place(frame), name)
        if self.judges_model and COMBINES.match(name) and callers.is_in_model(
                frame, ("forward", "backward") if enters_gradient else ("backward",)):
            self._in_model.add(_place(frame))

    def _is_new(self, frame: FrameType) -> bool:
        count = len(self._seen)
        self._seen.add((frame.f_code, frame.f_lineno))
        return len(self._seen) > count

    def _would_span_sites(self, group: Any) -> bool:
        """Not a group that divides the model, or that the script has made of some ranks."""
        every = self._data_ranks
        if not every or group is None:      # unknown: it may be the one of tensor parallelism
            return bool(every) and len(set(every)) == len(every)
        if len(set(every)) == 1:
            return bool(group.size() == 1)
        try:
            return {every[rank] for rank in dist.get_process_group_ranks(group)} == set(every)
        except (KeyError, ValueError):      # torch.distributed has not made it
            return False

    def collective(self, name: str, group: object, given: object = ()) -> None:
        if not self._data_ranks and (name == "barrier" or group is None
                                     or group is not dist.group.WORLD):
            return
        inner = sys._getframe(1)    # the own frame would form a cycle that keeps tensors alive
        frame, indirect = callers.own_caller(inner)
        # A framework's barrier guards files, and each site has its own.
        if not frame or (indirect and name == "barrier") or (
                self._data_ranks and not self._would_span_sites(group)):
            return
        # Outside the loop a site may work alone, unless the script divides by the run's ranks.
        if not self._data_ranks and (indirect or not RANK_OF_RUN.search(callers.source_of(frame))):
            return
        if self._is_new(frame):
            enters = _enters_gradient(name, given)
            while inner.f_back and inner is not frame:      # by the name that the script knows
                if callers.module_of(inner).startswith("torch.distributed") and hasattr(
                        dist, inner.f_code.co_name):
                    name = inner.f_code.co_name
                enters |= callers.module_of(inner).startswith("torch.distributed.nn")
                inner = inner.f_back
            if indirect:
                self._collectives.setdefault(_place(frame), name)
            else:
                self._note(frame, name, enters)

    def compiles(self, name: str, tracer: Any) -> None:
        if self._would_span_sites(None) and (
                callers.role_of(str(tracer.f_globals.get("__name__"))) == callers.OWN):
            place = callers.place_of(tracer.f_code, tracer.lineno, tracer.f_globals)
            self._collectives[place] = name
            if self.judges_model and SPREADS.match(name) and tracer.f_code.co_name == "forward":
                self._in_model.add(place)

    def finds_no_group(self) -> None:
        """A site of one rank needs no process group, and libraries then skip their collectives."""
        frame = sys._getframe() if self._data_ranks else None
        while frame and frame.f_code.co_name != "is_initialized":
            frame = frame.f_back
        for _ in range(CALLERS_SEARCHED):
            frame = frame.f_back if frame else None
            if not frame or callers.role_of(callers.module_of(frame)) != callers.OWN:
                return
            if name := callers.collective_in(frame.f_code):
                self._note(frame, f"{name} (skipped with one rank)", bool(SPREADS.match(name)))
                return

    def accelerate_is_alone(self, asker: FrameType) -> None:
        """Its functions then return their argument, and never reach torch.distributed."""
        name = OF_ACCELERATE.get(asker.f_code.co_name)
        if name and self._data_ranks and callers.module_of(asker).startswith("accelerate.utils"):
            frame, _ = callers.own_caller(asker)
            if frame:
                self._collectives.setdefault(_place(frame), f"{name} (skipped with one rank)")


def _enters_gradient(name: str, given: object) -> bool:
    """Whether the arguments of a collective show that it does more than to feed a log."""
    tensors = [each for each in tree_flatten(given)[0] if isinstance(each, torch.Tensor)]
    return any(each.requires_grad for each in tensors) or bool(
        SPREADS.search(name) and all(each.numel() > 1 for each in tensors))


def _sizes_of_state() -> list[str]:
    """Accelerate's state has its size in a plain attribute, whose reads no patch can see."""
    found: set[str] = set()
    for frame in script_frames():
        source = callers.source_of(frame)
        found.update(callers.place_of(frame.f_code, number, frame.f_globals)
                     for number, line in enumerate(source.split("\n"), 1)
                     if SIZE_OF_STATE.search(line) and callers.size_counts(source, number, False))
    return sorted(found)


def _choices_by_rank() -> list[str]:
    return [f"{os.path.basename(path)}:{line}"
            for path in list(facts.script_paths().values())[:facts.FILES_MAX]
            for line in rank_uses.lines("".join(linecache.getlines(path)))]


def _place(frame: FrameType) -> str:
    return callers.place_of(frame.f_code, frame.f_lineno, frame.f_globals)


def _listed(places: Sequence[str]) -> str:
    more = len(places) - PLACES_SHOWN
    return ", ".join(places[:PLACES_SHOWN]) + (f" and {more} more" if more > 0 else "")


@functools.cache
def watch() -> Watch:
    """The one of this process. The first call applies the patches."""
    made, traces = Watch(), torch.compiler.is_dynamo_compiling

    def functional(original: Any, tensor: object) -> Any:
        if not traces():
            made.collective("a functional collective", None)
        return original(tensor)

    def compiled(original: Any, variable: Any, tracer: object, *given: object,
                 **options: object) -> Any:
        made.compiles(variable.fn.__name__, tracer)
        return original(variable, tracer, *given, **options)

    def default_group(original: Any) -> Any:
        def get(world: object) -> Any:
            group = original.fget(world)
            if group is None and not traces():
                made.finds_no_group()
            return group
        return original.getter(get)

    def of_accelerate(original: Any) -> Any:
        def get(state: object) -> Any:
            if not traces() and vars(state).get("distributed_type") == "NO":
                asker = sys._getframe(1).f_back         # of PartialState()
                made.accelerate_is_alone(asker or sys._getframe())
            return original.fget(state)
        return original.getter(get)

    def method(name: str, original: Any, group: object, *given: object, **options: object) -> Any:
        if not traces():
            made.collective(name, group, given)
        return original(group, *given, **options)

    def seed(original: Any, *given: object, **options: object) -> Any:
        if not traces():
            made.note_seeding()
        return original(*given, **options)

    patches.wrap("torch.cuda:manual_seed_all", seed, optional=True)
    patches.replace("accelerate.state:PartialState.initialized", of_accelerate, optional=True)
    if not dist.is_available():
        return made
    patches.wrap("torch.distributed._functional_collectives:_maybe_wrap_tensor", functional,
                 optional=True)
    patches.wrap("torch._dynamo.variables.functions:CollectiveFunctionRewriteVariable."
                 "call_function", compiled, optional=True)
    patches.replace(f"{site_size.C10D}:_World.default_pg", default_group, optional=True)
    for name in patches.GROUP_METHODS:
        patches.wrap(f"torch.distributed:ProcessGroup.{name}", functools.partial(method, name),
                     optional=True)
    return made


@functools.cache
def hide_from_compiler() -> None:
    """At a graph break, it would compile the watch."""
    for name in patches.GROUP_METHODS:
        patches.replace(f"torch.distributed:ProcessGroup.{name}", torch.compiler.disable,
                        optional=True)


class SiteOnly:
    """The notices of one Run with several sites."""

    def __init__(self, link: Link, data_ranks: Sequence[int], first_site: str,
                 group: Group, seeds: Callable[[], Seeds]) -> None:
        self._link, self._data_ranks, self._seeds = link, data_ranks, seeds
        self._first_site, self._group = first_site, group
        self._told_of_rank_0 = False
        # With data_mesh, such a call may serve the experts or shards of one site.
        self._judges_model = not group.site.has_mesh

    def _tell(self, kind: str, text: str) -> None:
        self._link.notice(kind, 0, text)        # with one step, a restart does not repeat it

    def boundary(self) -> None:
        watch().boundary(self._data_ranks, self._tell, self._seeds())
        watch().judges_model, self._judges_model = self._judges_model, False
        if "torch._dynamo" in sys.modules:
            hide_from_compiler()
        if "rank" in planned.asked and not self._told_of_rank_0 and (
                self._first_site not in dict(self._group.members)):
            self._told_of_rank_0 = True
            self._tell("rank_0_away", (
                f"site {self._first_site} is away, and has rank 0 of the spec. What only that rank "
                "does, such as logging, may be missing meanwhile. run.rank is 0 at a site that "
                "trains. With `parallel: torchrun`, the run waits for all sites"))

    def loop_ends(self) -> None:
        watch().boundary((), self._tell)
        watch().judges_model = False
