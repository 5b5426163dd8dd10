"""For the end of a list of modules in forks.py: loads the own loop, as the spare process does.

That import is the largest part of a forked rank's start.
"""
import importlib
import os
import sys
from importlib.machinery import PathFinder
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[2] / "python/viaduct"


class Withheld:
    """Each fork runs the package's own file again, which depends on the variables of its rank."""

    def __init__(self):
        sys.path.insert(0, str(PACKAGE.parent))
        importlib.import_module("viaduct.loop.joining")
        del sys.path[0], sys.modules["viaduct"]
        self.modules = {name: sys.modules.pop(name) for name in list(sys.modules)
                        if name.startswith("viaduct.")}

    def find_spec(self, name, *_):
        if name != "viaduct" or "VIADUCT_LOOP" not in os.environ or "VIADUCT_PLACE" in os.environ:
            return
        found = PathFinder.find_spec(name)      # it may be another release
        if found and found.origin and PACKAGE.samefile(Path(found.origin).parent):
            sys.modules.update(self.modules)


sys.meta_path.insert(0, Withheld())
del __file__    # else a run takes this file for a part of each script in this folder
