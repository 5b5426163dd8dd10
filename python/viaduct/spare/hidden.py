"""Hides the spare's imports from a fork, and hands each out when the program makes it.

At that moment the fork checks that a real import would give the same result. So the script may set
variables and change sys.path first, and Viaduct's patches find their modules in the usual order.

- The script sets a variable before an import. The variables that the import has read must have
  their recorded values. If it has loaded a shared library, so must all others, except those of the
  rank and the start.
- The script changes `sys.path`, or provides a module. Each loaded package must still come from the
  same file, and each missing one must still be missing.
- The script replaces a function that a later import takes. The fork compares those functions.
  Viaduct's own patches are given to the modules that have taken the name.
- An import draws from Python's generator, as Lightning's does. The script must not have seeded or
  used that generator before.
- An import has effects outside its modules. Its variables, output, exit handlers and changes of
  earlier packages come when the program makes it. One that sets a signal handler or the root logger
  is left to the fork.

If a check fails before the rank has its process group, the process starts again as a fresh
interpreter, and its record makes a new spare. After that moment all ranks restart, and later spares
of that rank stop before that import. If a fork ends before its first step, for whatever reason, the
rank's next start is fresh. So a fault that only forks have never ends a run.
"""
from __future__ import annotations

import atexit
import copy
import importlib.machinery
import os
import random
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import ModuleSpec
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, NamedTuple, NoReturn

from .. import imports, patches
from .replay import ABSENT, Step, file_of, names_in
from .script import Unfit

_CODE = (FunctionType, BuiltinFunctionType, type)


class _Name(NamedTuple):
    """A global of a module, and its value in the spare process."""

    module: str
    names: dict[str, Any]
    key: str
    value: object

    def is_patchable(self) -> bool:
        return f"{self.module}:{self.key}" in patches.PATCHES

    def is_replaced(self) -> bool:
        return self.names.get(self.key, self.value) is not self.value


def _code_in(name: str, module: object) -> Iterator[_Name]:
    names = names_in(module)
    for key, value in list(names.items()):
        if issubclass(type(value), _CODE):
            yield _Name(name, names, key, value)


class _Loader:
    """Stands in for the loader of a hidden module, which must not run again."""

    def __init__(self, real: object, reveal: Callable[[], object]) -> None:
        self._real, self._reveal = real, reveal

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        """An import returns what sys.modules has afterwards. A lazy import keeps `module`."""
        vars(module).update(names_in(self._reveal()))


class Hidden:
    """The spare process makes it after its imports, and each fork calls serve()."""

    def __init__(self, steps: Sequence[Step]) -> None:
        self._steps, self._revealed = steps, 0
        self._step_of = {name: index for index, step in enumerate(steps) for name in step.modules}
        self.names = self._step_of.keys()
        self._revealing = threading.RLock()
        self._give_up: Callable[[str, str], NoReturn]
        # By module: the names that it has taken from a place that Viaduct may patch.
        self._taken: dict[str, list[tuple[str, _Name]]] = defaultdict(list)
        # By step: the other names of earlier steps whose values it has taken.
        self._relied_on: list[list[_Name]] = []
        self._find_taken_names()

    def _find_taken_names(self) -> None:
        sources: dict[int, list[_Name]] = defaultdict(list)     # by id() of the value
        patchable: dict[int, _Name] = {}
        changed = {(id(each.names), each.key) for step in self._steps for each in step.changes}

        def offer(names: Iterator[_Name]) -> Iterator[_Name]:
            """Yields those that others usually import from here, and notes the patchable ones."""
            for each in names:
                is_home = "__path__" in each.names or each.module == getattr(
                    each.value, "__module__", None)
                if each.is_patchable() and (is_home or each.module not in self._step_of):
                    patchable[id(each.value)] = each
                elif is_home and not each.is_patchable() and (
                        id(each.names), each.key) not in changed:
                    yield each

        def add_sources(names: list[_Name]) -> None:
            for each in names:
                sources[id(each.value)].append(each)

        add_sources([each for name, module in list(sys.modules.items())
                     if name not in self._step_of for each in offer(_code_in(name, module))])
        for step in self._steps:
            values: set[int] = set()
            offered: list[_Name] = []
            for name, module in step.modules.items():
                for each in (names := list(_code_in(name, module))):
                    values.add(id(each.value))
                    if (source := patchable.get(id(each.value))) and not each.is_patchable():
                        self._taken[name].append((each.key, source))
                offered += offer(iter(names))
            self._relied_on.append([each for value in values - patchable.keys()
                                    for each in sources.get(value, ())])
            add_sources(offered)

    def serve(self, give_up: Callable[[str, str], NoReturn]) -> None:
        """Hides the modules until the program imports them.

        give_up: gets the name of an import that would have had another result, and why.
        """
        self._give_up, self._unseeded = give_up, random.getstate()
        for step in reversed(self._steps):  # nothing may reach a hidden module without an import
            for names, key, old, _ in step.changes:
                names[key] = old
                if old is ABSENT:
                    del names[key]
        for name in self._step_of:
            sys.modules.pop(name, None)
        sys.path_importer_cache.clear()     # it remembers which folders did not exist
        sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if (index := self._step_of.get(name, -1)) < self._revealed:
            return None
        real = names_in(self._steps[index].modules[name]).get("__spec__")
        spec = copy.copy(real) if isinstance(real, ModuleSpec) else ModuleSpec(name, None)
        spec.name = name    # some libraries enter one module under several names
        spec.loader = _Loader(spec.loader, lambda: self._reveal(name))   # type: ignore[assignment]
        return spec

    def _reveal(self, name: str) -> object:
        with self._revealing:
            while (index := self._revealed) <= self._step_of[name]:
                try:
                    self._check(index)
                except Unfit as why:
                    self._give_up(self._steps[index].name, str(why))
                self._revealed += 1     # first, because a callback may import a later step
                self._repeat(index)
            sys.modules[name] = self._steps[self._step_of[name]].modules[name]
            return sys.modules[name]

    def _check(self, index: int) -> None:
        step = self._steps[index]
        if differing := step.differing(os.environ):
            raise Unfit(f"{min(differing)} has another value at the import of {step.name}")
        if step.has_drawn and random.getstate() != self._unseeded:
            raise Unfit(f"the program uses `random` before the import of {step.name} draws from it")
        for each in filter(_Name.is_replaced, self._relied_on[index]):
            raise Unfit(f"the program replaces {each.module}.{each.key} before it imports "
                        f"{step.name}")
        for name in step.modules:
            spec = names_in(sys.modules.get(name)).get("__spec__")
            if name in sys.modules and not isinstance(getattr(spec, "loader", None), _Loader):
                raise Unfit(f"the program provides the module {name} by itself")
        files = {name: file for name, module in step.modules.items()
                 if "." not in name and (file := file_of(module))}
        for name in *files, *step.missed:
            found = importlib.machinery.PathFinder.find_spec(name)
            if found and found.origin not in (None, files.get(name)):
                raise Unfit(f"the module {name} now comes from {found.origin}")

    def _repeat(self, index: int) -> None:
        """Does what the import has done outside its own modules, and calls Viaduct's hooks."""
        step = self._steps[index]
        os.environ.update(step.written)
        for names, key, old, new in step.changes:
            if names.get(key, ABSENT) is old:
                names[key] = new
        sys.modules.update(step.modules)
        os.write(2, step.output)
        for handler in step.exit_handlers:
            atexit.register(handler)
        for name, module in step.modules.items():
            for key, source in self._taken.get(name, ()):
                names_in(module)[key] = source.names[source.key]
            imports.announce(name, module)
