"""What all pytest files share. They can also `import harness` (tests/e2e/harness.py)."""
import importlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
# Last, because tests/e2e/packaging.py would hide the package of that name.
sys.path.append(str(ROOT / "tests/e2e"))
harness = importlib.import_module("harness")

# pytest ends and runs its teardowns on KeyboardInterrupt. It would survive the harness's exit.
signal.signal(signal.SIGTERM, signal.default_int_handler)
# `python3` in a spec is the interpreter that has PyTorch.
os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"


def pytest_collection_modifyitems(items):
    if not harness.FULL:
        items[:] = [item for item in items if not item.get_closest_marker("full")]


def pytest_collection_finish():
    # With tiny models a second thread only costs time. A variable would reach the runs, too.
    if "torch" in sys.modules:
        sys.modules["torch"].set_num_threads(1)


@pytest.fixture(scope="session")
def root():
    """The top folder of the clone."""
    return ROOT


@pytest.fixture(scope="session")
def program():
    """The built `viaduct`."""
    assert os.access(harness.PROGRAM, os.X_OK), f"{harness.PROGRAM} is missing: run make"
    return Path(harness.PROGRAM)


@pytest.fixture(scope="session")
def frameworks():
    """Installs datasets, webdataset, lightning, trl, timm and torchdata. Import them after it."""
    subprocess.run(["bash", "tests/oracle/venv.sh", "frameworks"], cwd=ROOT, check=True)
    importlib.invalidate_caches()
    os.environ.update(HF_HUB_OFFLINE="1", HF_DATASETS_OFFLINE="1")


@pytest.fixture(scope="session")
def tools():
    """tools("llama", ...) installs groups of tests/oracle/tools.sh and puts them on the PATH."""
    def install(*groups):
        subprocess.run(["bash", "tests/oracle/tools.sh", *groups], cwd=ROOT, check=True)
        if "store" in groups:       # collections take a third of each start of rclone
            os.environ["GOGC"] = "400"
        folder = str(ROOT / "build/tools/bin")
        if folder not in os.environ["PATH"].split(os.pathsep):
            os.environ["PATH"] = f"{folder}{os.pathsep}{os.environ['PATH']}"
    return install


@pytest.fixture(scope="session")
def s3_server(tools, tmp_path_factory):
    """A real S3 server on loopback: see store/s3.py."""
    tools("store")
    with importlib.import_module("store.s3").Server(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture
def s3(s3_server, monkeypatch):
    """That server, running. The environment leads rclone to it, and to no other store."""
    for name in list(os.environ):
        if name.startswith(("AWS_", "RCLONE_")):
            monkeypatch.delenv(name)
    for name, value in s3_server.variables().items():
        monkeypatch.setenv(name, value)
    s3_server.start()
    return s3_server


@pytest.fixture(scope="session")
def seed():
    """The seed for random input. It is fixed unless the caller asks for another."""
    return int(os.environ.get("VIADUCT_TEST_SEED", "1"))


@pytest.fixture(scope="session")
def forking_path():
    """A PATH on which scripts start without the time for PyTorch's import: see loop/forks.py."""
    with importlib.import_module("loop.forks").path() as path:
        yield path


@pytest.fixture
def forked(forking_path, monkeypatch):
    """The ranks of this test's runs start on that PATH, with the tools that were added since."""
    monkeypatch.setenv("PATH", f"{forking_path}{os.pathsep}{os.environ['PATH']}")


@pytest.fixture
def workspace():
    """A temporary folder. Runs below it are killed when the test ends."""
    with harness.workspace() as folder:
        yield Path(folder)
