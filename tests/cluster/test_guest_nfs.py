"""The tests of this folder also pass on Linux's own NFS, which decides what is right."""
import re
import subprocess
import sys
from pathlib import Path

import harness
import pytest
from cluster import guest, nfs

HERE = Path(__file__).resolve().parent
PATIENCE_S = 1800       # the guest has one CPU, and each of its system calls is slow


def passes_in_guest(version, *chosen):
    assert not guest.why_not()
    result = subprocess.run(
        [sys.executable, HERE / "guest.py", "--nfs", version, sys.executable, "-m", "pytest", "-q",
         *chosen], cwd=HERE, capture_output=True, text=True, errors="replace", check=False,
        env=harness.environment(TEST_FULL="1", TEST_PATIENCE_S=str(PATIENCE_S)))
    printed = result.stdout + result.stderr
    assert result.returncode == 0 and not re.search(r"\d skipped", printed), printed


@pytest.mark.parametrize("version", nfs.VERSIONS)
def test_the_model_agrees_in_each_operation(version):
    passes_in_guest(version, "test_nfs_operations.py")


@pytest.mark.parametrize("version, program", [("3", "plain"), ("4.2", "plain"), ("3", "pytorch")])
def test_a_killed_rank_costs_no_save(version, program):
    passes_in_guest(version, f"test_whole_run.py::test_a_killed_rank_costs_no_save[{program}]")
