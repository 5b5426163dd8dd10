"""What the tests of own loops share."""
import pytest
from loop import forks


@pytest.fixture(scope="session")
def forking_path():
    with forks.path("warm_loop") as path:
        yield path


@pytest.fixture
def forked_in_overlay(forked, monkeypatch):
    """The forks see the files as the ranks of a rehearsal or a drill do."""
    monkeypatch.setenv("TEST_ENTER_MOUNTS", "1")
