"""Lets the scripts of runs import simgpu."""
import os

import pytest
from loop import forks

pytest.register_assert_rewrite("simgpu.runs")


@pytest.fixture(autouse=True, scope="session")
def _importable(root):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(root / "tests"), prepend=os.pathsep)
        yield


@pytest.fixture(scope="session")
def forking_path(_importable):
    with forks.path("warm_loop") as path:
        yield path
