"""All programs of tests/public against torchrun, over two sites and through faults.

Each site begins with its own caches from an earlier run, and none of them may stop the run.
"""
import importlib
import sys
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).resolve().parents[1] / "public"))
check = importlib.import_module("public_check").check
programs = importlib.import_module("public_programs")


@pytest.mark.parametrize("name", programs.FOR_FILES)
def test_equal_sites(workspace, name):
    check(name, workspace)


@pytest.mark.parametrize("name", programs.FOR_COLLECTIVES)
def test_unequal_sites(workspace, name):
    check(name, workspace, ranks=3)


@pytest.mark.parametrize("name", programs.PROGRAMS)
def test_a_kill_and_then_the_loss_of_the_first_site(workspace, name):
    check(name, workspace, faults=2)
