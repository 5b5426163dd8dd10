"""Keeps the names under which releases had the modules of group/ and folder/.

An old name gives the same module object as the new one, so the two never differ in their state.
"""
from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType

# package -> sub-package -> the modules that lay in the package itself. New modules need no entry.
MOVED = {
    "group": {
        "operations": ("batches", "collectives", "kept", "neighbours", "pairs"),
        "running": ("callbacks", "calls", "deferred", "profiler", "streams", "tensors", "work"),
        "sums": ("device_sum", "nccl", "node", "reductions", "sections", "site_sums", "sliced",
                 "slices"),
        "timeouts": ("limits", "native_limits", "watchdog"),
        "transport": ("between", "inside", "line", "members", "order", "parcels", "spares",
                      "tunnel"),
    },
    "folder": {
        "copying": ("copier", "gathering", "later", "owed", "shelf"),
        "discovery": ("elsewhere", "opens", "proposals", "sighting", "strays"),
        "exchange": ("journal", "left", "neighbours", "sites", "wires"),
        "files": ("cached", "disk", "entries", "ledger", "names", "placing", "rules", "stored",
                  "union"),
        "live": ("changes", "writers"),
        "program": ("background", "direct_calls", "missing", "ordering", "removals", "watcher",
                    "writes"),
        "saves": ("cuts", "deletions", "links", "markers", "resume", "savers"),
        "start": ("asked_back", "going_back", "levelling", "restoring", "returning", "salvage",
                  "starting"),
    },
}


class _Loader:
    def __init__(self, new_name: str) -> None:
        self._new_name = new_name

    def create_module(self, spec: ModuleSpec) -> None:
        """Imports before Python enters an empty module under the old name, which threads see."""
        importlib.import_module(self._new_name)

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = sys.modules[self._new_name]

    def get_code(self, name: str) -> CodeType:
        """For `python3 -m`. The module's relative imports work only under its new name."""
        call = f"run_module({self._new_name!r}, run_name='__main__', alter_sys=True)"
        return compile(f"import runpy; runpy.{call}", f"<{name}>", "exec")


class _Finder:
    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in _NEW_NAMES:
            return None
        return ModuleSpec(name, _Loader(_NEW_NAMES[name]))      # type: ignore[arg-type]


_NEW_NAMES = {f"{__package__}.{package}.{module}": f"{__package__}.{package}.{place}.{module}"
              for package, places in MOVED.items()
              for place, modules in places.items() for module in modules}
_FINDER = _Finder()


def keep_old_names() -> None:
    """The finder comes first, because `make install` leaves the files of an earlier release."""
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)
