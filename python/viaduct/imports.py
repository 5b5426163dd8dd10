"""Calls a function once a program has imported a module, without importing that module."""
from __future__ import annotations

import contextlib
import gc
import importlib.util
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Callable

Callback = Callable[[ModuleType], object]


@contextlib.contextmanager
def _without_collections() -> Iterator[None]:
    gc.disable()
    try:
        yield
    finally:
        if not gc.get_freeze_count():   # this makes the new objects old, without a look at each
            gc.freeze()
            gc.unfreeze()
        gc.enable()


class _Loader:
    """Stands in for a module's loader until the module runs."""

    def __init__(self, spec: ModuleSpec) -> None:
        self._spec = spec
        self._loader: Any = spec.loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        module.__loader__ = self._spec.loader = self._loader
        pauses = self._spec.name in _FINDER.large and gc.isenabled()
        with _without_collections() if pauses else contextlib.nullcontext():
            self._loader.exec_module(module)
        announce(self._spec.name, module)


class _Finder:
    def __init__(self) -> None:
        self.waiting: dict[str, list[Callback]] = {}
        self.large: set[str] = set()
        self._searching: set[str] = set()

    def find_spec(self, name: str, path: Sequence[str] | None = None,
                  target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self.waiting or name in self._searching:
            return None
        self._searching.add(name)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._searching.discard(name)
        if spec is not None and spec.loader is not None:
            spec.loader = _Loader(spec)     # type: ignore[assignment]
        return spec


_FINDER = _Finder()


def announce(name: str, module: ModuleType) -> None:
    """Calls the functions that wait for this module, which is complete."""
    for callback in _FINDER.waiting.pop(name, ()):
        callback(sys.modules.get(name, module))     # lazy ones replace themselves


def after_import(name: str, callback: Callback) -> None:
    """At once if the module is imported; else before any other module can take names from it."""
    if name in sys.modules:
        callback(sys.modules[name])
        return
    _FINDER.waiting.setdefault(name, []).append(callback)
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)


def hasten_import(name: str) -> None:
    """Pauses the garbage collector while the program imports that large module.

    Such an import leaves little garbage, but the search for it takes an eighth of the time.
    """
    _FINDER.large.add(name)
    after_import(name, lambda _module: None)
