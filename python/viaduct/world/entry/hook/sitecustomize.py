"""Python runs this file at its start, in each process below a rank of an own-loop run.

Its folder is on PYTHONPATH and holds nothing else.
"""
import importlib
import os
import sys
import types

_FOLDER = os.path.dirname(os.path.abspath(__file__))


def _run_hidden_file() -> None:
    """This file hides the sitecustomize of the system or of the user."""
    at = [os.path.abspath(entry) for entry in sys.path].index(_FOLDER)
    sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != _FOLDER]
    own = sys.modules.pop(__name__)
    try:
        importlib.import_module(__name__)
    except ImportError as why:
        if why.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, own)
        sys.path.insert(at, _FOLDER)    # some programs make their children's PYTHONPATH of it


def _hook() -> None:
    if "VIADUCT_PLACE" in os.environ:
        from viaduct.world.entry.start import hook
        hook()
        return
    # `parallel: script`: viaduct/unchanged/README.md explains the second name.
    package = sys.modules["_viaduct"] = types.ModuleType("_viaduct")
    package.__path__ = [os.path.normpath(f"{_FOLDER}/../../..")]
    if os.environ.get("VIADUCT_LOOP") or os.environ.get("VIADUCT_REHEARSAL"):
        importlib.import_module("_viaduct.unchanged").install()


try:
    _run_hidden_file()
finally:
    _hook()
