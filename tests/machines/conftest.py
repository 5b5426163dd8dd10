import subprocess

import pytest
from machines import rig


@pytest.fixture(scope="session")
def ssh_tools(root, program):
    if reason := rig.why_not():
        pytest.skip(reason)
    subprocess.run(["bash", "tests/oracle/venv.sh", "ssh"], cwd=root, check=True)


@pytest.fixture
def lab(ssh_tools):
    with rig.Lab() as started:
        yield started
