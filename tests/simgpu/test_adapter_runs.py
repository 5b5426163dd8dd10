"""Whole runs of each adapter on the simulated GPU."""
import pytest
from loop import forks

from simgpu import runs

LOCAL = {"sync": {"between": {"mode": "local", "every": 3, "growth": 0}}}


@pytest.fixture(scope="module")
def forking_path(frameworks):
    with forks.path(*runs.PRELOADED, "lightning", "transformers.trainer",
                    "transformers.models.llama.modeling_llama", "warm_loop") as path:
        yield path


@pytest.mark.usefixtures("forked")
@pytest.mark.parametrize(("adapter", "kind", "top"), [
    ("trainer", "ddp", None), ("accelerate", "fsdp", None), ("lightning", "ddp", LOCAL),
    pytest.param("trainer", "fsdp", LOCAL, marks=pytest.mark.full),
    pytest.param("accelerate", "ddp", None, marks=pytest.mark.full)])
def test_a_kill_and_a_resume_change_no_bit(workspace, adapter, kind, top):
    def run(name, *faults):
        return runs.run(workspace / name, "adapter_job.py", (2, 2 if kind == "fsdp" else 1), top,
                        adapter=adapter, kind=kind, samples=80 if kind == "fsdp" else 60,
                        dropout=0.2, faults=faults)
    runs.assert_same(run("calm"), run("faults", "a1:kill:7", "b0:stop:9"))
