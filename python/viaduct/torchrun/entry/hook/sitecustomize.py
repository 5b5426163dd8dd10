"""Installs Viaduct's hooks in each Python process below a rank. Python runs this file at its start.

Its folder is on PYTHONPATH and holds nothing else.
"""
import importlib.util
import os
import sys
import types

_FOLDER = os.path.dirname(os.path.abspath(__file__))
_PACKAGE = os.path.normpath(f"{_FOLDER}/../../..")


def _run_hidden_file() -> None:
    """Runs the sitecustomize of the system or of the user, which this file hides."""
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


def _import_own_package() -> None:
    """Imports the Viaduct package to which this file belongs.

    The program may have a Python of its own, with another Viaduct or with none.
    """
    spec = importlib.util.spec_from_file_location("viaduct", f"{_PACKAGE}/__init__.py")
    if spec and spec.loader and spec.name not in sys.modules:
        package = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(package)


def _hook() -> None:
    if "VIADUCT_REHEARSAL_LEG" in os.environ:
        _import_own_package()
        importlib.import_module("viaduct.torchrun.rehearsal.hook").install()
        if "VIADUCT_PLACE" not in os.environ:   # under plain torchrun
            return
    if "VIADUCT_PLACE" in os.environ:
        _import_own_package()
        from viaduct.torchrun.entry.start import hook
        hook()
        return
    # `parallel: script`: viaduct/auto_adapt/__init__.py explains the second name.
    package = sys.modules["_viaduct"] = types.ModuleType("_viaduct")
    package.__path__ = [_PACKAGE]
    if os.environ.get("VIADUCT_LOOP") or os.environ.get("VIADUCT_REHEARSAL"):
        importlib.import_module("_viaduct.auto_adapt").install()


try:
    _run_hidden_file()
finally:
    _hook()
