"""Whole runs of torchtitan on the simulated GPU."""
import os
import subprocess

import pytest
from loop import forks

from simgpu import runs


@pytest.fixture(scope="module")
def forking_path(frameworks, root, tmp_path_factory):
    subprocess.run(["bash", "tests/oracle/venv.sh", "rare_frameworks"], cwd=root, check=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_HOME", str(tmp_path_factory.mktemp("cache")))
        with forks.path(*runs.PRELOADED, "torchtitan.trainer",
                        "torchtitan_recipes.tests.models.llama3") as path:
            yield path


@pytest.mark.usefixtures("forked")
@pytest.mark.parametrize(("ranks", "clips"), [((2, 1), False), ((1, 1), True)])
def test_a_kill_changes_no_bit(workspace, root, ranks, clips):
    """The last bit of a norm depends on the shards, so unequal sites may drift if they clip."""
    subprocess.run(["python3", runs.HERE / "titan_job.py", workspace / "calm", '{"prepares": 1}'],
                   check=True, env={**os.environ, "VIADUCT_SITE": "a", "LOCAL_RANK": "0",
                                    "PYTHONPATH": f"{root}/python:{root}/tests"})

    def run(name, *faults):     # torchtitan has a loader of its own
        return runs.run(workspace / name, "titan_job.py", ranks, notices=["samples_not_counted"],
                        faults=faults, clips=clips)
    runs.assert_same(run("calm"), run("killed", f"a{ranks[0] - 1}:kill:3"))
