"""A hastened import pauses the garbage collector, and leaves it as the program had it."""
import subprocess
import sys

import harness
import pytest

PROGRAM = """import contextlib, gc
from viaduct.imports import hasten_import
hasten_import("large")
{before}
state = lambda: (gc.isenabled(), gc.get_freeze_count() > 0)
wanted = state()
with contextlib.suppress(KeyError):
    import large
print(state() == wanted)
"""


@pytest.mark.parametrize("before, end", [
    ("", ""), ("", "raise KeyError"), ("gc.disable()", ""), ("gc.freeze()", "")])
def test_the_collector_pauses_only_for_the_import(tmp_path, before, end):
    (tmp_path / "large.py").write_text(f"import gc\nprint(gc.isenabled())\n{end}")
    printed = subprocess.check_output(
        [sys.executable, "-c", PROGRAM.format(before=before)], cwd=tmp_path, text=True,
        env=harness.environment(PYTHONPATH=str(harness.ROOT / "python")))
    assert printed.split() == ["False", "True"]
