"""What the tests of own loops share."""
import pytest
from loop import forks


@pytest.fixture(scope="session")
def forking_path():
    with forks.path("warm_loop") as path:
        yield path
