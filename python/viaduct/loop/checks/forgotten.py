"""Names what a restart has begun again: the script's values that change and that no seal has.

Only a restarted process looks, so an undisturbed run pays nothing, and no value leaves the rank.

Each step would pay for a fingerprint of all variables in each seal. Viaduct does not restore the
variables either, because nothing shows whether a flag describes the training or this process.
"""
from __future__ import annotations

import contextlib
import functools
import linecache
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch

from ..data.loader import Loader
from ..position import EPOCHS, Position
from ..state.capture import State
from . import unsaved
from .carried import Source
from .rehearsal_values import digest, script_frames, text_of
from .unsaved import ARRAY, LENGTH, Saved, Search, Value

NAMES_CHARS = 300       # in one notice, whose length is limited
NAMES_MAX = 24


@functools.cache
def _source(path: str) -> Source:
    return Source("".join(linecache.getlines(path)))


class Script:
    """The variables of the script that called the run, and what its source does with them."""

    def __init__(self, model: torch.nn.Module, state: State, named: Mapping[str, object],
                 loaders: Sequence[Loader]) -> None:
        self._model, self._state, self._named, self._loaders = model, state, named, loaders
        self._outside: set[tuple[str, int]] = set()     # loops around that of the run
        self._files: set[str] = set()
        self.of_step: set[str] = set()      # variables that the innermost loop sets
        self.of_loops: set[str] = set()

    def loop_begins(self) -> None:
        for frame in script_frames():
            path = frame.f_code.co_filename
            self._outside.update((path, loop.line) for loop in _source(path).loops_at(
                frame.f_lineno) if loop.in_body)

    def _saved(self) -> Saved:
        return Saved(self._named,
                     [*self._state.parameters().values(), *self._state.buffers().values()],
                     [getattr(loader, "recipe", None) for loader in self._loaders])

    def _variables(self) -> dict[str, Any]:
        frames, found = list(script_frames()), dict[str, Any]()
        for frame in frames:
            self._files.add(frame.f_code.co_filename)
            scope = frame.f_locals
            found = {**scope, **found}
            # Before Python 3.13 this is a copy, which would keep a step's tensors alive.
            if type(scope) is dict and scope is not frame.f_globals:
                for name in self.of_loops.intersection(frame.f_code.co_varnames):
                    scope.pop(name, None)
        for frame in frames:
            found = {**frame.f_globals, **found}
        return {name: value for name, value in found.items() if not name.startswith("__")}

    def carried(self, outer: bool = True) -> dict[str, object]:
        """At a boundary: the variables that the loops carry. outer: also from epoch to epoch."""
        loops = [loop for frame in script_frames()
                 for loop in _source(frame.f_code.co_filename).loops_at(frame.f_lineno)
                 if (frame.f_code.co_filename, loop.line) not in self._outside]
        inner = loops[:-1] or loops
        self.of_step = {name for loop in inner for name in loop.assigned}
        self.of_loops = {name for loop in loops for name in loop.assigned}
        variables, saved = self._variables(), functools.cache(self._saved)
        names = {name for loop in (loops if outer else inner) for name in loop.carried}
        found = {name: value for name, value in variables.items() if name in names
                 and unsaved.is_plain(value) and not unsaved.is_clock(value)
                 and (value is None or id(value) not in saved().whole)}
        return {**found, **{loop.counter: variables.get(loop.counter) for loop in loops
                            if loop.counter and self.acts(loop.counter)}}

    def variable(self, name: str) -> object:
        return self._variables().get(name)

    def rate_counters(self) -> list[str]:
        """At a boundary: the counters that a restart resets, and that decide a learning rate."""
        variables = self._variables()
        return sorted({
            name for frame in script_frames() for path in [frame.f_code.co_filename]
            for loop in _source(path).loops_at(frame.f_lineno)
            if (path, loop.line) not in self._outside
            for name in (*loop.carried, loop.counter)
            if name and _source(path).sets_rate(name, loop, variables)})

    def values(self, without: Iterable[str],
               kind: Callable[[Saved, Mapping[str, object]], Search] = Search) -> dict[str, Value]:
        saved, variables = self._saved(), self._variables()
        search = kind(saved, variables)
        for name in sorted(variables.keys() - without):
            search.add(name, variables[name])
        for each in (self._model, *saved.adapted.values(), *saved.declared.values()):
            search.add(type(each).__name__, each)
        return search.values

    def updates(self, value: Value) -> bool:
        """Whether some code computes the value from its earlier one."""
        files = [getattr(sys.modules.get(kind.__module__), "__file__", None)
                 for kind in (value.holder.__mro__ if value.holder else ())
                 if kind is not torch.nn.Module]
        return any(not _source(path).updated.isdisjoint(value.words)
                   for path in (*self._files, *files) if path)

    def counts_from_step(self, name: str) -> bool:
        return any(_source(path).counts_from_step(name) for path in self._files)

    def acts(self, name: str) -> bool:
        variables = self._variables()
        return any(_source(path).acts(name, variables) for path in self._files)

    def lasting(self, unchanged: Mapping[str, str]) -> dict[str, str]:
        """For a rehearsal: texts of the unsaved values that may act after its few steps."""
        acts = functools.cache(self.acts)
        found = {name: digest(value) if isinstance(value, unsaved.CONTAINERS) else text_of(value)
                 for name, value in self.carried().items() if acts(name)}
        variables = self._variables()
        for path, value in self.values(self.of_step).items():
            if unchanged.get(path) == value.text:
                continue
            is_state = hasattr(value.holder, "state_dict") and (
                "torchmetrics" not in str(value.holder))
            if (is_state or value.root not in variables or acts(value.root)) and (
                    value.root not in self.of_loops or path != value.root) and (
                    value.kind != unsaved.NUMBER or self.updates(value)):
                found[path] = value.text
        return found


class Forgotten:
    """Of a restarted rank. It looks after 1, 2, 4, ... steps and epochs, and at the loop's end."""

    def __init__(self, script: Script, position: Position,
                 tell: Callable[[str, str], None]) -> None:
        self._script, self._position, self._tell = script, position, tell
        self._before: dict[str, Value] = {}
        self._restored: set[str] = set()
        self._told: set[str] = set()
        self._steps = self._epochs = self._epoch = 0
        self._is_over = False

    @contextlib.contextmanager
    def _looking(self) -> Iterator[None]:
        try:
            yield
        except Exception as why:  # noqa: BLE001 (no object of the script may end the training here)
            self._is_over = True
            self._tell("state_started_again", (
                f"the search for values that the restart did not restore has failed with a "
                f"{type(why).__name__}. Check that each counter and average is in state="))

    def loop_begins(self) -> None:
        """Before the state is restored."""
        if self._position.goal:
            with self._looking():
                if self._position.kind:     # else a loop of the script calls run.begin_step()
                    self._script.loop_begins()
                self._before = self._script.values(())

    def boundary(self) -> None:
        if self._is_over:
            return
        epoch = self._position.at if self._position.kind == EPOCHS else -1
        is_new = bool(self._steps) and epoch != self._epoch
        self._epoch, self._epochs = epoch, self._epochs + is_new
        with self._looking():
            if not self._steps:
                self._begin()
            elif _is_power(self._steps) or (is_new and _is_power(self._epochs)):
                self._compare(self._script.of_loops if self._epochs else self._script.of_step)
        self._steps += 1

    def loop_ends(self) -> None:
        if self._steps and not self._is_over:
            self._is_over = True
            with self._looking():
                self._compare(self._script.of_loops)

    def _begin(self) -> None:
        self._name(name for name in self._script.carried(outer=self._epoch != 0)
                   if not self._script.counts_from_step(name))
        now = self._script.values(self._script.of_step)
        self._restored = {path for path, value in now.items()
                          if self._before.get(path, value).text != value.text}
        self._before = now

    def _compare(self, without: set[str]) -> None:
        now, names = self._script.values(without), []
        for path, value in now.items():
            before = self._before.get(path, value)
            if before.text == value.text or path in self._restored:
                continue
            # A dict gets its keys in the first step, also if each step sets all of them anew.
            grows = value.kind == LENGTH and (before.text != "0 items" or f"{path}[0]" in now)
            if grows or (value.kind == ARRAY and value.is_same_object(before)) or (
                    self._script.updates(value)):
                # Without keys, which may be data.
                name = path.partition("[")[0]
                names.append(".".join(name.split(".")[:2]) if value.kind == ARRAY else name)
        self._before = now
        self._name(names)

    def _name(self, names: Iterable[str]) -> None:
        by_root: dict[str, list[str]] = {}
        for name in sorted(set(names) - self._told):
            if name.partition(".")[0] not in self._told and len(self._told) < NAMES_MAX:
                by_root.setdefault(name.partition(".")[0], []).append(name)
        new = [name for root, some in by_root.items()
               for name in (some if len(some) <= 3 else [root])]
        self._told.update(new)
        for listed in textwrap.wrap(", ".join(new), NAMES_CHARS):
            self._tell("state_started_again", (
                f"a restart or late start did not restore these variables: {listed.rstrip(',')}. "
                "If a result depends on one, keep it in state="))


def _is_power(count: int) -> bool:
    return count & (count - 1) == 0
