"""tests/loop/forks.py for the tests that also run from a bundle, which lacks that file."""
import contextlib
import os
import sys
from pathlib import Path

from harness import FULL, ROOT


def forking_path(*modules):
    if FULL:        # as in the bundle
        return contextlib.nullcontext(f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    sys.path.append(str(ROOT / "tests"))
    from loop import forks
    return forks.path(*modules)
