"""Lets the scripts of runs import simgpu."""
import os

import pytest

pytest.register_assert_rewrite("simgpu.runs")


@pytest.fixture(autouse=True, scope="session")
def _importable(root):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(root / "tests"), prepend=os.pathsep)
        yield
