"""Lets the programs of runs start without the time for PyTorch's import."""
import harness
import pytest
from loop import forks
from torchrun.folder_sites import make  # noqa: F401
from torchrun.runs import World


@pytest.fixture
def forked(monkeypatch):
    with forks.python() as python:
        monkeypatch.setattr(World, "forking", None if harness.FULL else python)
        yield
